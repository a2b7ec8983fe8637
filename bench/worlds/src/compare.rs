//! Runs many worlds through every side, on all cores.

use std::{
    cmp::Reverse,
    num::NonZero,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
};

use anyhow::{Context, anyhow};

use crate::{
    gateways::Side,
    model::Stage,
    score::Score,
    world::{AgentKind, World},
};

/// A backend is busy if so many of a hundred workers are.
const BUSY: f64 = 80.0;

/// One world's scores.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Compared {
    pub(crate) world: World,
    /// In the order of [`Side::ALL`].
    pub(crate) scores: [Score; 4],
}

impl Compared {
    pub(crate) fn run(world: &World) -> anyhow::Result<Self> {
        let stage = Arc::new(Stage::new(world.clone()));
        let mut scores = [Score::default(); 4];
        for (score, side) in scores.iter_mut().zip(Side::ALL) {
            *score = Score::of(&stage, &side.simulate(&stage, None)?);
        }
        let world = world.clone();
        Ok(Self { world, scores })
    }

    /// The score that is not to be fallen behind: the plain proxy's, or that of the same Envoy without Rampmeter.
    pub(crate) fn baseline(&self) -> f64 {
        self.scores[if self.world.kind == AgentKind::Envoy {
            2
        } else {
            1
        }]
        .good
    }

    /// Points by which Rampmeter is ahead of that.
    pub(crate) fn lead(&self) -> f64 {
        self.scores[0].good - self.baseline()
    }

    /// Whether Rampmeter refused calls while their backend was busy, and callers waited less than half as long as
    /// behind the plain proxy.
    pub(crate) fn is_trade(&self) -> bool {
        let [ours, plain, ..] = self.scores;
        ours.busy >= BUSY && ours.waited < plain.waited / 2.0
    }
}

/// The results, in the order of the worlds. `done` is told how many are.
pub(crate) fn all(worlds: &[World], done: impl Fn(usize) + Sync) -> anyhow::Result<Vec<Compared>> {
    each(worlds, Compared::run, done)
}

/// One side's scores, in the order of the worlds.
pub(crate) fn scores(worlds: &[World], side: Side) -> anyhow::Result<Vec<Score>> {
    let run = |world: &World| {
        let stage = Arc::new(Stage::new(world.clone()));
        Ok(Score::of(&stage, &side.simulate(&stage, None)?))
    };
    each(worlds, run, |_| {})
}

fn each<T: Send>(
    worlds: &[World],
    run: impl Fn(&World) -> anyhow::Result<T> + Sync,
    done: impl Fn(usize) + Sync,
) -> anyhow::Result<Vec<T>> {
    let (next, finished) = (AtomicUsize::new(0), AtomicUsize::new(0));
    // The largest first, so that no core waits long for the last one.
    let mut order: Vec<_> = worlds.iter().enumerate().collect();
    order.sort_by_key(|(_, world)| Reverse(world.agents + world.rate as usize / 5));
    let work = || {
        let mut results = Vec::new();
        while let Some(&(at, world)) = order.get(next.fetch_add(1, Relaxed)) {
            let compared = run(world).with_context(|| format!("seed {}", world.seed));
            results.push((at, compared?));
            done(finished.fetch_add(1, Relaxed) + 1);
        }
        anyhow::Ok(results)
    };
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let mut results = Vec::new();
    thread::scope(|scope| {
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        for thread in threads {
            results.extend(thread.join().map_err(|_| anyhow!("a world panicked"))??);
        }
        anyhow::Ok(())
    })?;
    results.sort_by_key(|(at, _)| *at);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}
