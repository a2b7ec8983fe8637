//! Implements `rampctl split`, which lists, rolls back and resumes traffic splits.

use rampmeter_api::v1::{ListSplitsRequest, ResumeSplitRequest, RollBackSplitRequest};

use super::Io;
use crate::{
    cli::{Output, Split},
    client::Client,
    failure::Failure,
    view::splits,
};

pub(super) async fn run(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    command: Split,
) -> Result<(), Failure> {
    match command {
        Split::List => {
            let request = client.request(ListSplitsRequest::default());
            let answer = client.answer(client.splits().list_splits(request).await)?;
            io.answer(output, &answer, |answer, eye| {
                splits::list(&answer.splits, eye)
            })
        }
        Split::Rollback { name, why } => {
            let request = RollBackSplitRequest {
                name,
                reason: why.reason,
                actor: client.actor(why.actor),
            };
            let answer = client.answer(
                client
                    .splits()
                    .roll_back_split(client.request(request))
                    .await,
            )?;
            io.answer(output, &answer, |answer, eye| {
                splits::changed(&answer.splits, eye)
            })
        }
        Split::Resume { name, why } => {
            let request = ResumeSplitRequest {
                name,
                reason: why.reason,
                actor: client.actor(why.actor),
            };
            let answer =
                client.answer(client.splits().resume_split(client.request(request)).await)?;
            io.answer(output, &answer, |answer, eye| {
                splits::changed(&answer.splits, eye)
            })
        }
    }
}
