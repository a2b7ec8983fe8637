//! Fetches the data for `rampctl top` from the control plane, and reconnects after errors.
//!
//! State changes and events arrive on streams. The different kinds of statistics are polled in
//! turn, at about one request per second. A large fleet needs a higher request rate.

use std::time::Duration;

use rampmeter_api::v1::{
    ListServicesRequest, WatchBackendsRequest, watch_backends_response::Change,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};

use super::{
    fleet::{EVENTS, News, PAST},
    printed, reason,
    report::{Query, Topic},
};
use crate::{
    cli::{Output, Rows},
    client::Client,
    commands::{Io, PAGE_SIZE, drill, history, read, traffic},
    failure::Failure,
    follow::{self, Wanted},
    view::{self, drills, outages::Ongoing},
};

/// The initial delay before reconnecting to the control plane. The delay doubles after each
/// failure, up to `LONGEST_PAUSE`, and returns to this value once a connection has lasted longer
/// than `LONGEST_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// The number of endpoints or routes on a page, and how to find the others.
const ROWS: u32 = 200;
const MORE: &str = "press / to search";

/// A group of fleet data that `rampctl top` fetches from the control plane in one poll. The groups
/// are polled in turn.
#[derive(Debug, Clone, Copy)]
enum Part {
    Backends,
    Services,
    /// The fleet summary, the list of agents and the region outages, which are fetched together so
    /// that they are consistent.
    Fleet,
}

const TURNS: [Part; 4] = [Part::Services, Part::Backends, Part::Fleet, Part::Backends];

pub(super) struct Feed {
    pub(super) news: mpsc::UnboundedSender<News>,
    /// The current connection to a control plane, which is also used to send the user's changes.
    pub(super) client: watch::Sender<Client>,
    /// Identifies the page that the user has open, so that its content can be fetched. The value is
    /// `None` on the main page.
    pub(super) topic: watch::Receiver<Option<Query>>,
    pub(super) colour: bool,
}

impl Feed {
    /// Fetches fleet data from the control plane and passes it to the user interface indefinitely,
    /// reconnecting after each failure.
    pub(super) async fn follow(self) -> ! {
        let mut pause = FIRST_PAUSE;
        loop {
            let client = self.client.borrow().clone();
            let begun = Instant::now();
            let Err(failure) = self.read(&client).await;
            self.fail(failure);
            if begun.elapsed() > LONGEST_PAUSE {
                pause = FIRST_PAUSE;
            }
            loop {
                sleep(pause).await;
                pause = LONGEST_PAUSE.min(2 * pause);
                match client.again().await {
                    Ok(client) => break drop(self.client.send_replace(client)),
                    Err(failure) => self.fail(failure),
                }
            }
        }
    }

    /// Reads the stream of backend changes and the stream of events, and polls the statistics.
    /// Returns as soon as any of the three fails.
    async fn read(&self, client: &Client) -> Result<!, Failure> {
        let (never, ..) = tokio::try_join!(
            self.changes(client),
            self.events(client),
            self.figures(client)
        )?;
        never
    }

    fn fail(&self, failure: Failure) {
        self.tell(match failure {
            Failure::Unreachable { .. } => News::Silent(reason(failure)),
            refused => News::Refused(reason(refused)),
        });
    }

    fn tell(&self, news: News) {
        // Sending fails only if the view has been closed, so the error can be ignored.
        let _ = self.news.send(news);
    }

    /// Reads backend state changes from the control plane's stream, and forwards them to the user
    /// interface.
    async fn changes(&self, client: &Client) -> Result<!, Failure> {
        let all = WatchBackendsRequest::default();
        let mut stream = client.answer(client.fleet().watch_backends(all).await)?;
        loop {
            let message = stream.message().await;
            let message = message.map_err(|status| client.failure(&status))?;
            match message.ok_or_else(|| client.ended())?.change {
                Some(Change::Backend(one)) => self.tell(News::Backend(one.into())),
                Some(Change::Removed(name)) => self.tell(News::Removed(name)),
                None => {}
            }
        }
    }

    async fn events(&self, client: &Client) -> Result<!, Failure> {
        let latest = Wanted {
            backend: String::new(),
            service: String::new(),
            since: None,
            until: None,
            limit: EVENTS as _,
        };
        let tell = &mut |event| {
            self.tell(News::Event(Box::new(event)));
            Ok(())
        };
        follow::follow_one(client, &latest, tell).await
    }

    async fn figures(&self, client: &Client) -> Result<!, Failure> {
        for part in [Part::Backends, Part::Fleet, Part::Services] {
            self.ask(client, part).await?;
        }
        self.tell(News::Graphs(history::graphs(client, "", PAST).await));
        self.tell(News::Hosts(read::list_hosts(client).await));
        let mut topic = self.topic.clone();
        let mut turns = TURNS.into_iter().cycle();
        loop {
            let open = topic.borrow_and_update().clone();
            let requests = match open {
                None => 0,
                Some(open) => self.print(client, open).await?,
            };
            rest(requests, &mut topic).await;
            let part = turns.next().unwrap_or(Part::Backends);
            rest(self.ask(client, part).await?, &mut topic).await;
        }
    }

    /// Fetches the group of fleet data named by `part` and passes it to the user interface. Returns
    /// the number of requests made, because the pause before the next poll grows with that number.
    async fn ask(&self, client: &Client, part: Part) -> Result<usize, Failure> {
        let pages = |items: usize| items / PAGE_SIZE as usize + 1;
        Ok(match part {
            Part::Backends => {
                let all = read::list_backends(client, None, &[]).await?.backends;
                let requests = pages(all.len());
                self.tell(News::Incidents(history::incidents(client).await));
                // If no breaker has ever changed state, there are no outages to fetch.
                let is_calm = all.iter().all(|one| one.last_change.is_empty());
                self.tell(News::Backends(all));
                self.tell(News::Outages(if is_calm {
                    Ongoing::new()
                } else {
                    history::ongoing(client, "").await
                }));
                requests
            }
            Part::Services => {
                let call = client.request(ListServicesRequest {});
                let answer = client.answer(client.fleet().list_services(call).await)?;
                self.tell(News::Services(answer.services));
                1
            }
            Part::Fleet => {
                let fleet = read::fleet(client).await?;
                let agents = read::list_agents(client, None).await?;
                let requests = 1 + pages(agents.agents.len());
                let outages = read::region_outages(client, &fleet).await;
                self.tell(News::RegionOutages(outages));
                self.tell(News::Fleet(Box::new(fleet), agents));
                requests
            }
        })
    }

    /// Fetches the content of the page `topic`, usually by running the equivalent rampctl command.
    /// Returns the number of requests made, which determines the pause before the next poll.
    async fn print(&self, client: &Client, (topic, search): Query) -> Result<usize, Failure> {
        let rows = &Rows::worst(ROWS, &search);
        let (requests, result) = match topic.clone() {
            Topic::Events => return Ok(0),
            Topic::Agents => {
                let hosts = read::list_hosts(client).await;
                let requests = hosts.len() / PAGE_SIZE as usize + 1;
                self.tell(News::Hosts(hosts));
                return Ok(requests);
            }
            Topic::Backend(name) => {
                let command = async |io: &mut Io<'_>| {
                    read::show_explanation(client, Output::Table, io, name).await
                };
                (2, printed(self.colour, command).await)
            }
            Topic::Service(name) => {
                let command = async |io: &mut Io<'_>| {
                    read::show_service(client, Output::Table, io, name).await
                };
                (1, printed(self.colour, command).await)
            }
            Topic::Endpoints => {
                let command = async |io: &mut Io<'_>| {
                    let list = traffic::endpoints(client, "", rows).await?;
                    io.print(&view::traffic::endpoints(&list, "", MORE, io.eye()))
                };
                (1, printed(self.colour, command).await)
            }
            Topic::Routes => {
                let command = async |io: &mut Io<'_>| {
                    let list = traffic::routes(client, "", rows).await?;
                    io.print(&view::traffic::routes(&list, "", MORE, io.eye()))
                };
                (1, printed(self.colour, command).await)
            }
            Topic::ByHand => {
                let last = drill::last_of_each(client, String::new()).await;
                (1, last.map(|last| drills::brief(&last.drills, self.colour)))
            }
        };
        let text = match result {
            Err(failure @ Failure::Unreachable { .. }) => return Err(failure),
            Err(failure) => failure.to_string(),
            Ok(text) => text,
        };
        self.tell(News::Printed(topic, text));
        Ok(requests)
    }
}

/// The maximum pause between polls, in seconds. The pause grows with the number of requests per
/// poll, so a large fleet's statistics would become stale without this limit.
const LONGEST_REST: usize = 3;

/// Sleeps one second for each request just made, up to `LONGEST_REST` seconds, to limit the load on
/// the control plane. Returns early if the user opens another page.
async fn rest(requests: usize, topic: &mut watch::Receiver<Option<Query>>) {
    let pause = Duration::from_secs(requests.min(LONGEST_REST) as u64);
    if let Ok(Ok(())) = timeout(pause, topic.changed()).await {
        // The user opened another page. Waiting on `topic` cleared its changed flag, so set the
        // flag again to skip further sleeps until the new page has been fetched.
        topic.mark_changed();
    }
}
