//! Hands seeds to the worker threads, from a list or from a search, and keeps the search's corpus.

use super::args::{Args, Seeds};
use super::{Tier, lock};
use crate::job::Outcome;
use crate::plan::{Seed, variation};
use crate::search::Search;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The corpus is saved after this many runs, so that an interrupted search loses little.
const RUNS_PER_SAVE: u64 = 200;

pub struct Source {
    state: Mutex<State>,
    has_result: Condvar,
    started: Instant,
    budget: Duration,
    corpus: Option<PathBuf>,
}

struct State {
    listed: Box<dyn Iterator<Item = Seed> + Send>,
    search: Option<Search>,
    taken: u64,
    runs_max: u64,
}

fn read_corpus(path: &Path) -> Result<Vec<Seed>, String> {
    let seeds = match std::fs::read_to_string(path) {
        Ok(text) => (1..)
            .zip(text.lines())
            .flat_map(|(number, line)| line.split_whitespace().map(move |word| (number, word)))
            .map(|(number, word)| {
                variation::parse(word).map_err(|it| format!("line {number}: {it}"))
            })
            .collect(),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error.to_string()),
    };
    seeds.map_err(|error| format!("QUORATE_CORPUS: {}: {error}", path.display()))
}

impl Source {
    pub fn new(tier: &Tier, args: &Args) -> Result<Source, String> {
        let name = format!("{}.txt", tier.name.replace("::", "-"));
        let corpus = args.corpus.as_ref().map(|dir| Path::new(dir).join(name));
        let mut state =
            State { listed: Box::new([].into_iter()), search: None, taken: 0, runs_max: u64::MAX };
        match args.seeds_of(tier).clone() {
            Seeds::List(list) => state.listed = Box::new(list.into_iter()),
            Seeds::Range(range) => state.listed = Box::new(range.map(Seed::new)),
            Seeds::Search { seed, runs } => {
                let inherited = corpus.as_deref().map_or(Ok(Vec::new()), read_corpus)?;
                if let Some(path) = &corpus {
                    let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
                    println!("corpus {}: {} saved runs", path.display(), inherited.len());
                }
                state.search = Some(Search::new(seed, tier.space.clone(), inherited));
                state.runs_max = runs;
            }
        }
        let source = Source {
            state: Mutex::new(state),
            has_result: Condvar::new(),
            started: Instant::now(),
            budget: args.budget_of(tier),
            corpus,
        };
        // A directory that cannot be written is reported now, not after hours.
        source.save(&lock(&source.state))?;
        Ok(source)
    }

    /// Returns the next run's number and seed. Each run must be passed to `finish`.
    pub fn take(&self) -> Option<(u64, Seed)> {
        let mut state = lock(&self.state);
        while state.taken < state.runs_max && !self.is_out_of_time() {
            let seed = match &mut state.search {
                Some(search) => search.next_seed(),
                None => Some(state.listed.next()?),
            };
            if let Some(seed) = seed {
                state.taken += 1;
                return Some((state.taken - 1, seed));
            }
            state = self.has_result.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        None
    }

    pub fn finish(&self, n: u64, seed: &Seed, outcome: &Outcome) {
        let mut state = lock(&self.state);
        let Some(search) = &mut state.search else { return };
        search.finish(n, seed, outcome);
        if n.is_multiple_of(RUNS_PER_SAVE)
            && let Err(error) = self.save(&state)
        {
            println!("{error}");
        }
        self.has_result.notify_all();
    }

    /// Lets no further run start.
    pub fn stop(&self) {
        lock(&self.state).runs_max = 0;
        self.has_result.notify_all();
    }

    pub fn is_out_of_time(&self) -> bool {
        self.started.elapsed() > self.budget
    }

    pub fn is_search(&self) -> bool {
        lock(&self.state).search.is_some()
    }

    /// Ends a search and saves its corpus. Returns its line for the report.
    pub fn end(&self) -> Result<Option<String>, String> {
        let mut state = lock(&self.state);
        state.search.iter_mut().for_each(Search::end);
        self.save(&state).map(|()| state.search.as_ref().map(Search::to_string))
    }

    fn save(&self, state: &State) -> Result<(), String> {
        let (Some(path), Some(search)) = (&self.corpus, &state.search) else { return Ok(()) };
        let text: String = search.corpus().iter().map(|seed| seed.to_string() + "\n").collect();
        let temporary = path.with_extension("tmp");
        path.parent()
            .map_or(Ok(()), std::fs::create_dir_all)
            .and_then(|()| std::fs::write(&temporary, text))
            .and_then(|()| std::fs::rename(&temporary, path))
            .map_err(|error| format!("QUORATE_CORPUS: {}: {error}", path.display()))
    }
}
