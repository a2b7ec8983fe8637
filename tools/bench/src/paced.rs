//! A load generator that spaces requests evenly. h2load is unsuitable because it sends each 10 ms
//! worth of requests in one burst, and so measures the time to drain a queue of hundreds.

use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::Context;
use tokio::{
    net::TcpStream,
    sync::Semaphore,
    task::{JoinSet, LocalSet},
    time::timeout,
};

use crate::{
    crowd::exchange,
    load::{Latency, Seen},
};

/// The timeout for each response.
const PATIENCE: Duration = Duration::from_secs(30);

/// Sends `rate` requests per second for the 1 KiB response to `target`, for `secs` seconds, over
/// `connections` connections. Latency is measured from when a request is sent, or from when it was
/// due if no connection was free at that time.
///
/// # Errors
/// Fails if a request does not get a 200 response within 30 s.
pub async fn run(
    target: SocketAddr,
    connections: u32,
    rate: u32,
    secs: u64,
) -> anyhow::Result<Seen> {
    let total = u64::from(rate) * secs;
    let interval = Duration::from_secs(1) / rate;
    let turns = Arc::new(Semaphore::new(0));
    let begun = Rc::new(Cell::new(0));
    let took = Rc::new(RefCell::new(Vec::with_capacity(total as usize)));
    let mut streams = Vec::new();
    for _ in 0..connections {
        let stream = TcpStream::connect(target).await?;
        stream.set_nodelay(true)?;
        streams.push(stream);
    }
    let started = Instant::now();
    let due = move |number: u64| started + interval.mul_f64(number as f64);
    let mut clients = JoinSet::new();
    let local = LocalSet::new();
    for mut stream in streams {
        let turns = turns.clone();
        let begun = begun.clone();
        let took = took.clone();
        let client = async move {
            loop {
                let late = turns.try_acquire().map(|turn| turn.forget()).is_ok();
                if !late {
                    // The semaphore is closed after the last request has been scheduled.
                    match turns.acquire().await {
                        Ok(turn) => turn.forget(),
                        Err(_) => return anyhow::Ok(()),
                    }
                }
                let number = begun.replace(begun.get() + 1);
                let since = if late { due(number) } else { Instant::now() };
                let answered = timeout(PATIENCE, exchange(&mut stream, target)).await;
                answered.context("no answer in time")??;
                took.borrow_mut().push(since.elapsed().as_micros() as u64);
            }
        };
        clients.spawn_local_on(client, &local);
    }
    // Pace the requests from a separate thread, because tokio's timers have only millisecond
    // resolution.
    let clock = turns.clone();
    let clock = thread::spawn(move || {
        for number in 0..total {
            thread::sleep(due(number).saturating_duration_since(Instant::now()));
            clock.add_permits(1);
        }
        clock.close();
    });
    local
        .run_until(async {
            while let Some(ended) = clients.join_next().await {
                ended??;
            }
            anyhow::Ok(())
        })
        .await?;
    clock.join().ok().context("the clock panicked")?;
    let mut micros = took.take();
    micros.sort_unstable();
    Ok(Seen {
        answered: micros.len() as u64,
        rate: micros.len() as f64 / secs as f64,
        latency: Latency::of(&micros).context("nothing was answered")?,
        ..Seen::default()
    })
}
