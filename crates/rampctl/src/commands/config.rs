//! Implements `rampctl config` and `rampctl candidate`, and reads fleet files for other commands.

use std::{
    io::{self, IsTerminal, Read},
    path::Path,
};

use fleet_config::{
    files::{self, File, Files},
    model::Fleet,
};
use fleet_rules::text::{escape, escape_json, escape_lines};
use rampmeter_api::v1::{
    ApplyConfigRequest, ApplyConfigResponse, DropCandidateRequest, GetCandidateRequest,
    GetConfigRequest, GetConfigResponse,
};

use super::Io;
use crate::{
    cli::{By, Output, Why},
    client::Client,
    failure::Failure,
    view::{candidate, history},
    words,
};

/// Reads the configuration files at `path`, which is a file, a directory, or `-` for standard
/// input.
pub(super) fn read_files(path: &Path) -> Result<Vec<File>, Failure> {
    let failure = |path: &Path, reason| Failure::File {
        path: path.display().to_string(),
        reason,
    };
    if path.as_os_str() != "-" {
        return files::read(path).map_err(|(path, why)| failure(&path, why));
    }
    // Read one byte more than the size limit for a fleet file, so that oversized input can be
    // detected.
    let mut bytes = Vec::new();
    let most = fleet_config::MAX_FILE_BYTES;
    let text = match io::stdin().take(most as u64 + 1).read_to_end(&mut bytes) {
        Err(error) => Err(error.to_string()),
        Ok(size) if size > most => {
            Err("the input exceeds the 4 MiB limit for a fleet file".to_owned())
        }
        Ok(_) => fleet_config::decode(&bytes),
    };
    Ok(vec![File::new(
        "-",
        text.map_err(|why| failure(path, why))?,
    )])
}

fn wrong(errors: impl std::fmt::Display) -> Failure {
    Failure::Refused(format!("the file is invalid\n{errors}"))
}

/// Merges `files` into the text of a single fleet file, for API calls that accept only one.
fn as_one(files: &[File]) -> Result<String, Failure> {
    match files {
        [one] => Ok(one.text.clone()),
        _ => Ok(Files::parse(files)
            .and_then(|files| files.assemble(None))
            .map_err(wrong)?
            .1),
    }
}

/// Builds the failure to report when the control plane rejects the configuration `files` with
/// `status`.
///
/// The control plane decides whether a file is valid, because it may support newer keys than this
/// rampctl. After a rejection, rampctl also validates the files locally. Any errors found locally
/// replace the control plane's list of errors, because that list may be incomplete.
pub(super) fn refusal(client: &Client, files: &[File], status: &tonic::Status) -> Failure {
    let checked = (status.code() == tonic::Code::InvalidArgument && !files.is_empty())
        .then(|| Files::parse(files)?.check());
    checked
        .and_then(Result::err)
        .map_or_else(|| client.failure(status), wrong)
}

/// Computes a fleet file's warnings locally, for use when the control plane does not send them.
fn file_warnings(yaml: &str) -> Vec<String> {
    Fleet::parse_lenient(yaml, "")
        .map(|fleet| fleet.warnings)
        .unwrap_or_default()
}

/// Fetches the given revision of the configuration, or the active one if `revision` is 0.
pub(super) async fn read_config(
    client: &Client,
    revision: u64,
) -> Result<GetConfigResponse, Failure> {
    let request = client.request(GetConfigRequest { revision });
    client.answer(client.operator().get_config(request).await)
}

pub(super) async fn set_candidate(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    files: Vec<File>,
    dry_run: bool,
    by: By,
) -> Result<(), Failure> {
    let request = ApplyConfigRequest {
        yaml: as_one(&files)?,
        validate_only: dry_run,
        candidate: true,
        reason: by.reason.unwrap_or_default(),
        actor: client.actor(by.actor),
        ..ApplyConfigRequest::default()
    };
    let answer = client
        .operator()
        .apply_config(client.request(request.clone()))
        .await;
    let answer = answer
        .map_err(|status| refusal(client, &files, &status))?
        .into_inner();
    io.answer(output, &answer, |answer, _| beside(answer))?;
    file_warnings(&request.yaml)
        .iter()
        .chain(&answer.warnings)
        .try_for_each(|warning| io.warn(warning))
}

fn beside(answer: &ApplyConfigResponse) -> String {
    let revision = answer.revision;
    let end = if answer.applied {
        format!(
            "evaluating the candidate alongside revision {revision}, without affecting traffic: \
             run `rampctl candidate show` for the results\n"
        )
    } else {
        format!("candidate not set (dry run): revision {revision} remains active\n")
    };
    lines(&answer.changes) + &end
}

pub(super) fn lines(changes: &[String]) -> String {
    changes
        .iter()
        .map(|line| format!("{}\n", escape(line)))
        .collect()
}

pub(super) async fn show_candidate(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    service: Option<String>,
) -> Result<(), Failure> {
    let request = client.request(GetCandidateRequest {
        service: service.unwrap_or_default(),
    });
    let answer = client.answer(client.fleet().get_candidate(request).await)?;
    io.answer(output, &answer, candidate::render)
}

pub(super) async fn drop_candidate(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    why: Why,
) -> Result<(), Failure> {
    let request = client.request(DropCandidateRequest {
        reason: why.reason,
        actor: client.actor(why.actor),
    });
    let answer = client.answer(client.operator().drop_candidate(request).await)?;
    io.answer(output, &answer, |_, _| {
        "stopped evaluating the candidate configuration\n".to_owned()
    })
}

/// Prints the effective value of every setting in the fleet configuration, including defaults, one
/// per line or as a single JSON object.
pub(super) async fn show_settings(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    revision: Option<u64>,
) -> Result<(), Failure> {
    let found = read_config(client, revision.unwrap_or_default()).await?;
    let source = format!("revision {}", found.revision);
    let read = Fleet::parse_lenient(&found.yaml, &source);
    let file = read.map_err(|errors| Failure::Refused(errors.to_string()))?;
    let settings = file.settings().into_iter();
    match output {
        Output::Table => {
            let lines = settings.map(|(key, value)| match value.as_str() {
                "" => format!("{key}\n"),
                value => format!("{key}: {}\n", escape(value)),
            });
            io.print(&lines.collect::<String>())
        }
        Output::Json => {
            let all: serde_json::Map<_, _> = settings.map(|(k, v)| (k, v.into())).collect();
            io.print(&escape_json(&format!(
                "{:#}\n",
                serde_json::Value::from(all)
            )))
        }
    }
}

pub(super) async fn show_config(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    revision: Option<u64>,
    history: bool,
) -> Result<(), Failure> {
    let answer = read_config(client, revision.unwrap_or_default()).await?;
    if history {
        return io.answer(output, &answer, history::render);
    }
    io.answer(output, &answer, |answer, _| {
        if io::stdout().is_terminal() {
            escape_lines(&answer.yaml.replace("\r\n", "\n")).into_owned()
        } else {
            answer.yaml.clone()
        }
    })?;
    if output == Output::Table {
        let applied = words::clock(answer.apply_time);
        let revision = answer.revision;
        let source = escape(&answer.source);
        writeln!(
            io.notes,
            "revision {revision}, applied {applied} UTC from {source}"
        )?;
    }
    Ok(())
}
