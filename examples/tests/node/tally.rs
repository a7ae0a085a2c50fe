//! A sharded service with a store of its own, which the tests run as processes of this binary.
//!
//! A test injects a fault by creating a file: `N.NAME` beside the data directory of member `N`.

use quorate_engine::{
    ApplyContext, Config, Context, InStore, LogIndex, Node, NodeId, OpenContext, Records, Restorer,
    SessionId, Sessions, StoreDir, StoreError, StoreMachine, decode, encode,
};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

pub const ARGUMENTS: &str = "QUORATE_TALLY";
const LARGE_BYTES: usize = 17 << 20;
const SLOW_RECORD: &[u8] = b"slow";

#[derive(Clone)]
struct Switches(PathBuf);

impl Switches {
    fn has(&self, name: &str) -> bool {
        self.0.with_extension(name).exists()
    }

    fn check(&self, name: &str) -> Result<(), StoreError> {
        if self.has(name) { Err(name.into()) } else { Ok(()) }
    }

    fn hang(&self, name: &str) {
        while self.has(name) {
            eprintln!("at {name}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct State {
    index: u64,
    migrations: u32,
    sum: u64,
    last_command: u64,
}

struct Tally<const VERSION: u32> {
    file: PathBuf,
    name: String,
    /// A command counts this many times.
    version: u32,
    state: State,
    switches: Switches,
}

impl<const VERSION: u32> Tally<VERSION> {
    fn load(values: &Context, dir: &StoreDir) -> Result<Self, StoreError> {
        let (file, switches) = (dir.path().join("tally"), values.get().cloned()?);
        let state = std::fs::read(&file).map_or(Ok(State::default()), |bytes| decode(&bytes))?;
        Ok(Tally { file, name: String::new(), version: 0, state, switches })
    }
}

impl<const VERSION: u32> Drop for Tally<VERSION> {
    fn drop(&mut self) {
        self.switches.hang(&format!("close-{}", self.name));
    }
}

impl<const VERSION: u32> StoreMachine for Tally<VERSION> {
    type Command = u64;
    type Reply = u64;
    type View = State;

    const VERSION: u32 = VERSION;
    const SESSIONS: Sessions<u64> = Sessions::ON;

    fn open(context: &OpenContext, dir: &StoreDir) -> Result<(Self, LogIndex), StoreError> {
        let mut tally = Self::load(&context.values, dir)?;
        (tally.name, tally.version) = (context.name.clone(), context.version);
        if tally.state.index > 0 {
            tally.switches.hang(&format!("open-filled-{}", tally.name));
        }
        tally.switches.hang(&format!("open-{}", tally.name));
        tally.switches.check(&format!("open-fails-{}", tally.name))?;
        let index = LogIndex(tally.state.index);
        Ok((tally, index))
    }

    fn apply_with(&mut self, amount: u64, at: ApplyContext) -> Result<u64, StoreError> {
        self.switches.hang(&format!("apply-{}", self.name));
        self.switches.check(&format!("apply-fails-{}", self.name))?;
        assert!(!self.switches.has(&format!("apply-panics-{}", self.name)), "a planted panic");

        let miscounts = self.switches.has("miscounts")
            || self.switches.has(&format!("miscounts-{}", self.name));
        self.state.sum += amount * u64::from(self.version) + u64::from(miscounts);
        self.state.last_command = at.index.0;
        Ok(self.state.sum)
    }

    fn migrate(&mut self, version: u32) -> Result<(), StoreError> {
        self.version = version;
        self.state.migrations += 1;
        Ok(())
    }

    fn commit(&mut self, index: LogIndex) -> Result<(), StoreError> {
        self.switches.hang("before-commit");
        self.state.index = index.0;
        std::fs::write(self.file.with_extension("new"), encode(&self.state))?;
        std::fs::rename(self.file.with_extension("new"), &self.file)?;
        self.switches.hang("after-commit");
        Ok(())
    }

    /// The tests kill only processes, so the page cache is durable enough.
    fn sync(&mut self) -> Result<(), StoreError> {
        self.switches.hang(&format!("sync-{}", self.name));
        self.switches.check(&format!("sync-fails-{}", self.name))?;
        eprintln!("synced {}", self.name);
        if self.switches.has("slow-sync") {
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    fn view(&self) -> State {
        self.state
    }

    fn state_hash(&self) -> u64 {
        match (self.switches.has("no-hash"), self.switches.has("other-hash")) {
            (true, _) => 0,
            (_, true) => !self.state.sum,
            _ => self.state.sum,
        }
    }

    fn snapshot(&mut self) -> Result<Records, StoreError> {
        self.switches.hang(&format!("snapshot-{}", self.name));
        self.switches.check("snapshot-fails")?;
        self.switches.check(&format!("snapshot-fails-{}", self.name))?;
        let large = self.switches.has("large").then(|| Ok(vec![7; LARGE_BYTES]));
        let lost = u64::from(self.switches.has(&format!("incomplete-{}", self.name)));
        let state = State { sum: self.state.sum - lost, ..self.state };
        let state = self.switches.check("record-fails").map(|()| encode(&state));
        let slow =
            if self.switches.has(&format!("slow-records-{}", self.name)) { 10_000 } else { 0 };
        Ok(Box::new((0..slow).map(|_| Ok(SLOW_RECORD.into())).chain(large).chain([state])))
    }

    fn restore(values: &Context, dir: &StoreDir) -> Result<Box<dyn Restorer>, StoreError> {
        Ok(Box::new(Self::load(values, dir)?))
    }
}

impl<const VERSION: u32> Restorer for Tally<VERSION> {
    fn begin(&mut self, version: u32) -> Result<(), StoreError> {
        self.version = version;
        Ok(())
    }

    fn push(&mut self, record: &[u8]) -> Result<(), StoreError> {
        self.switches.check("push-fails")?;
        if record == SLOW_RECORD {
            self.switches.hang("push");
            eprintln!("at a slow record");
            std::thread::sleep(Duration::from_millis(200));
        } else if record != vec![7; LARGE_BYTES] {
            self.state = decode(record)?;
            self.state.sum = self.state.sum.saturating_sub(self.switches.has("push-loses").into());
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>, index: LogIndex) -> Result<(), StoreError> {
        assert_eq!(self.version, self.state.migrations + 1);
        self.switches.hang("finish");
        self.switches.check("finish-fails")?;
        self.commit(index)
    }
}

async fn answer<const V: u32>(
    node: &Node<InStore<Tally<V>>>,
    line: &str,
) -> Result<String, StoreError> {
    let words: Vec<&str> = line.split(' ').collect();
    let number = |at: usize| words[at].parse::<u64>();
    let (group, done) = (|| node.group(words[1]), |()| "ok".to_owned());
    Ok(match words[0] {
        "create" => done(node.create_group(words[1]).await?),
        "place" => done(node.create_placed_group(words[1], number(2)?).await?),
        "pin" => {
            let id = |word: &&str| NodeId(u64::from_str_radix(word, 16).unwrap());
            done(node.pin_group(words[1], &Vec::from_iter(words[2..].iter().map(id))).await?)
        }
        "replicas" => done(node.set_replicas(words[1], number(2)?).await?),
        "hosts" => {
            let ids = node.hosts(words[1]).await?.into_iter().map(|it| it.id.to_string());
            Vec::from_iter(ids).join(" ")
        }
        "discard" => done(group().await?.discard_replica().await?),
        "export" => done(group().await?.export(words[2]).await?),
        "import" => done(node.import_group(words[1], words[2], words[3]).await?),
        "replace" => done(node.replace_group(words[1], words[2], words[3]).await?),
        "groups" => node.groups().await?.join(" "),
        "backup-hosted" => node.backup_hosted(words[1]).await?.join(" "),
        "remove" => done(node.remove_member(NodeId(u64::from_str_radix(words[1], 16)?)).await?),
        "learner" => node.add_learner(words[1]).await?.to_string(),
        "promote" => done(node.promote(NodeId(u64::from_str_radix(words[1], 16)?)).await?),
        "failure" => {
            let groups = node.status().await?.groups;
            let failure =
                groups.into_iter().find(|it| it.name == words[1]).and_then(|it| it.failure);
            failure.map_or("none".to_owned(), |it| it.to_string())
        }
        "applied" => {
            let groups = node.status().await?.groups;
            groups.iter().find(|it| it.name == words[1]).map_or(0, |it| it.applied.0).to_string()
        }
        "delete" => done(node.delete_group(words[1]).await?),
        "add" => group().await?.propose(number(2)?).await?.to_string(),
        "begin-add" => {
            let group = group().await?;
            tokio::spawn(async move { group.propose(1).await });
            done(())
        }
        "begin-default" => {
            let node = node.clone();
            tokio::spawn(async move { node.propose(0).await });
            done(())
        }
        "get" => group().await?.read().await?.sum.to_string(),
        "stale" => node.stale_read().await?.sum.to_string(),
        "stale-of" => group().await?.stale_read().await?.sum.to_string(),
        "last" => group().await?.read().await?.last_command.to_string(),
        "time" => group().await?.read_indexed().await?.time_ms().to_string(),
        "open" => group().await?.open_session(Duration::from_secs(3_600)).await?.to_string(),
        "once" => {
            group().await?.propose_once(SessionId(number(2)?), number(3)?, 1).await?.to_string()
        }
        "close" => done(group().await?.close_session(SessionId(number(2)?)).await?),
        "first" => group().await?.commands_after(LogIndex::ZERO).next().await?.0.to_string(),
        "activate" => done(node.activate_version(V).await?),
        "reset-time" => done(node.reset_time().await?),
        "backup" => done(node.backup(words[1]).await?),
        "add-member" => done(node.promote_when_ready(node.add_learner(words[1]).await?).await?),
        "lead" => {
            let to = NodeId(u64::from_str_radix(words[2], 16)?);
            group().await?.transfer_leadership(to).await.is_ok().to_string()
        }
        "leads" => (group().await?.leader() == Some(node.id())).to_string(),
        "id" => node.id().to_string(),
        "voters" => {
            let listed = node.members().await?.iter().filter(|it| !it.is_learner).count();
            let fewest = node.status().await?.groups.iter().map(|it| it.voters.len()).min();
            format!("{listed} {}", fewest.unwrap())
        }
        "diverged" => node
            .status()
            .await?
            .groups
            .iter()
            .flat_map(|it| &it.diverged)
            .map(ToString::to_string)
            .collect(),
        "metric" => {
            let (page, name) = (node.metrics().await?, format!("quorate_engine_{} ", words[1]));
            page.lines().find_map(|line| line.strip_prefix(&name)).unwrap_or("NaN").to_owned()
        }
        "stop" => {
            node.shutdown().await?;
            std::process::exit(0)
        }
        "median" => median_write(node, number(1)?).await?.as_micros().to_string(),
        _ => return Err("unknown request".into()),
    })
}

/// Begins 200 writes a second for 10 s, whether or not earlier ones have ended.
async fn median_write<const V: u32>(
    node: &Node<InStore<Tally<V>>>,
    groups: u64,
) -> Result<Duration, StoreError> {
    let (mut ticks, mut writes) =
        (tokio::time::interval(Duration::from_millis(5)), tokio::task::JoinSet::new());
    for number in 0..2_000 {
        ticks.tick().await;
        let (group, began) = (node.group(&format!("g{}", number % groups)).await?, Instant::now());
        writes.spawn(async move { group.propose(1).await.map(|_| began.elapsed()) });
    }
    let mut times = writes.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    times.sort();
    Ok(times[times.len() / 2])
}

async fn serve<const V: u32>(config: Config, address: &str) -> Result<(), StoreError> {
    let switches = Switches(config.data_dir.clone());
    if switches.has("forced") {
        eprintln!("forced without {:?}", Node::<InStore<Tally<V>>>::force_new_cluster(&config)?);
    }
    let node = Node::<InStore<Tally<V>>>::start(config).await?;
    let exit = async || match switches.has("awaits-exited") {
        true => node.exited().await,
        false => node.stopped().await,
    };

    let listener = tokio::net::TcpListener::bind(address).await?;
    loop {
        let (reader, mut writer) = tokio::select! {
            exit = exit() => return Ok(exit?),
            accepted = listener.accept() => accepted?.0.into_split(),
        };
        let node = node.clone();
        tokio::spawn(async move {
            let line = BufReader::new(reader).lines().next_line().await?.unwrap_or_default();
            let reply = answer(&node, &line).await.unwrap_or_else(|it| format!("error: {it}"));
            writer.write_all((reply + "\n").as_bytes()).await
        });
    }
}

/// Restores those groups of `files` that are wanted, as the only member of a new cluster. Returns the names of the
/// other groups, and the sum of each wanted one.
#[tokio::main(flavor = "current_thread")]
pub async fn restore(
    dir: &Path,
    files: &[PathBuf],
    wanted: &[&str],
) -> Result<(Vec<String>, Vec<u64>), StoreError> {
    let url = crate::temporary::free_url();
    let mut config = Config::new("tally", dir, &url, [&url]);
    config.context.insert(Switches(dir.into()));
    let missing =
        Node::<InStore<Tally<1>>>::restore_partial(&config, files, |name| wanted.contains(&name))?;

    let node = Node::<InStore<Tally<1>>>::start(config).await?;
    let mut sums = Vec::new();
    for name in wanted {
        sums.push(crate::harness::settle(async || node.group(name).await?.read().await).await?.sum);
    }
    node.shutdown().await?;
    Ok((missing, sums))
}

/// Becomes a member and never returns, if this process was started as one.
pub fn run_if_member() {
    let Ok(arguments) = std::env::var(ARGUMENTS) else { return };
    let [dir, address, url, peers @ ..] = &arguments.lines().collect::<Vec<_>>()[..] else {
        panic!("{arguments}")
    };
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let (mut config, switches) =
        (Config::new("tally", dir, *url, peers.to_vec()), Switches(Path::new(dir).into()));
    config.context.insert(switches.clone());
    if switches.has("rare-syncs") {
        config.sync_interval = Duration::MAX;
    }
    if switches.has("one-open-store") {
        config.open_stores_max = 1;
    }
    if switches.has("brief-log") {
        config.log_retention = Duration::from_secs(1);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let ended = match switches.has("upgraded") {
        true => runtime.block_on(serve::<2>(config, address)),
        false => runtime.block_on(serve::<1>(config, address)),
    };
    if let Err(error) = &ended {
        eprintln!("{error}");
    }
    std::process::exit(ended.is_err().into());
}
