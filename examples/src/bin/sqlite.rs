//! A replicated SQLite database of documents.
//!
//! It takes the arguments of the bank example, and answers one request per line: `put KEY TEXT`,
//! `append KEY TEXT`, `delete KEY`, `get KEY`, `digest`, `leader`, `add-member URL` or `backup PATH`.
use quorate_engine::{
    Config, Context, InStore, LogIndex, Node, OpenContext, Records, Restorer, StoreDir, StoreError,
    StoreMachine,
};
use rusqlite::{Connection, OptionalExtension};
use serde::{Deserialize, Serialize};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS documents (key TEXT PRIMARY KEY, text TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS raft (id INTEGER PRIMARY KEY, applied INTEGER, syncs INTEGER);
    INSERT OR IGNORE INTO raft VALUES (0, 0, 0);
    CREATE TABLE IF NOT EXISTS summary (id INTEGER PRIMARY KEY, hash INTEGER NOT NULL);";
/// The length up to which a document can be appended to.
const TEXT_BYTES_MAX: usize = 4 << 20;
/// SQLite cannot reuse its WAL file while a snapshot reads an old version. At this size, the snapshots
/// switch to private copies.
pub const WAL_BYTES_MAX: u64 = 64 << 20;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Command {
    Put { key: String, text: String },
    Append { key: String, text: String },
    Delete { key: String },
}

pub struct Database {
    path: PathBuf,
    writer: Connection,
    reader: Reader,
    /// The sum of `checksum` over all documents.
    hash: i64,
    snapshots: Vec<Weak<Mutex<Snapshot>>>,
}

/// A connection that sees one version of the documents, or why it no longer does.
type Snapshot = Result<Connection, String>;

/// Unlike `DefaultHasher`, this gives the same result in every release of Rust.
fn checksum(key: &str, text: Option<&str>) -> i64 {
    text.map_or(0, |text| crc32fast::hash(format!("{key} {text}").as_bytes()).into())
}

fn get(connection: &Connection, key: &str) -> rusqlite::Result<Option<String>> {
    let sql = "SELECT text FROM documents WHERE key = ?";
    connection.query_row(sql, [key], |row| row.get(0)).optional()
}

/// Returns the stored hash, or computes it if there is none yet.
fn load_hash(connection: &Connection) -> rusqlite::Result<i64> {
    if let Some(hash) =
        connection.query_row("SELECT hash FROM summary", [], |row| row.get(0)).optional()?
    {
        return Ok(hash);
    }
    let mut statement = connection.prepare("SELECT key, text FROM documents")?;
    let rows = statement.query_map([], |row| <(String, String)>::try_from(row))?;
    rows.map(|row| row.map(|(key, text)| checksum(&key, Some(&text)))).sum()
}

fn begin(connection: &Connection) -> rusqlite::Result<()> {
    if connection.is_autocommit() { connection.execute_batch("BEGIN") } else { Ok(()) }
}

/// Commits the changes, their hash and their index in one transaction.
fn commit(connection: &Connection, hash: i64, index: LogIndex) -> Result<(), StoreError> {
    begin(connection)?;
    connection.execute("INSERT OR REPLACE INTO summary VALUES (0, ?)", [hash])?;
    connection.execute("UPDATE raft SET applied = ?", [i64::try_from(index.0)?])?;
    Ok(connection.execute_batch("COMMIT")?)
}

impl Database {
    fn limit_wal(&mut self) -> std::io::Result<()> {
        self.snapshots.retain(|snapshot| snapshot.strong_count() > 0);
        let wal = self.path.with_extension("db-wal");
        if self.snapshots.is_empty() || wal.metadata()?.len() < WAL_BYTES_MAX {
            return Ok(());
        }
        // The temporary table hides the real one from the snapshot's queries.
        let copy = "CREATE TEMP TABLE documents (key, text);
            INSERT INTO temp.documents (rowid, key, text) SELECT rowid, key, text FROM main.documents;
            COMMIT";
        for snapshot in self.snapshots.drain(..).filter_map(|snapshot| snapshot.upgrade()) {
            let mut snapshot = snapshot.lock().unwrap();
            if let Ok(Err(error)) =
                snapshot.as_ref().map(|connection| connection.execute_batch(copy))
            {
                *snapshot = Err(format!("cannot copy the documents: {error}"));
            }
        }
        Ok(())
    }
}

/// A second connection, which sees only committed transactions.
#[derive(Clone, Debug)]
pub struct Reader(Arc<Mutex<Connection>>);

impl Reader {
    pub fn get(&self, key: &str) -> rusqlite::Result<Option<String>> {
        get(&self.0.lock().unwrap(), key)
    }

    /// Returns the number of documents and a hash of them.
    pub fn digest(&self) -> rusqlite::Result<(u64, u64)> {
        let (connection, mut count, mut hash) = (self.0.lock().unwrap(), 0, DefaultHasher::new());
        let mut statement = connection.prepare("SELECT key, text FROM documents ORDER BY key")?;
        for row in statement.query_map([], |row| <(String, String)>::try_from(row))? {
            row?.hash(&mut hash);
            count += 1;
        }
        Ok((count, hash.finish()))
    }
}

impl StoreMachine for Database {
    type Command = Command;
    /// Whether a document has changed.
    type Reply = bool;
    type View = Reader;

    fn open(_: &OpenContext, dir: &StoreDir) -> Result<(Database, LogIndex), StoreError> {
        let path = dir.path().join("documents.db");
        let writer = Connection::open(&path)?;
        // In WAL mode, readers do not block the writer, and a commit is atomic without waiting for the disk.
        // If SQLite cannot change the mode, it returns the old one instead of an error.
        let mode: String = writer.query_row("PRAGMA journal_mode = WAL", [], |row| row.get(0))?;
        if mode != "wal" {
            return Err(format!("{} does not support SQLite's WAL mode", path.display()).into());
        }
        writer.pragma_update(None, "synchronous", "NORMAL")?;
        writer.pragma_update(None, "journal_size_limit", WAL_BYTES_MAX as i64 / 4)?;
        writer.execute_batch(SCHEMA)?;
        let applied: i64 = writer.query_row("SELECT applied FROM raft", [], |row| row.get(0))?;
        let reader = Reader(Arc::new(Mutex::new(Connection::open(&path)?)));
        let (hash, snapshots) = (load_hash(&writer)?, Vec::new());
        Ok((Database { path, writer, reader, hash, snapshots }, LogIndex(applied.try_into()?)))
    }

    fn apply(&mut self, command: Command) -> Result<bool, StoreError> {
        begin(&self.writer)?;
        let (Command::Put { key, .. } | Command::Append { key, .. } | Command::Delete { key }) =
            &command;
        let old = get(&self.writer, key)?;
        let new = match (&command, &old) {
            (Command::Put { text, .. }, _) => Some(text.clone()),
            (Command::Append { text, .. }, Some(old))
                if old.len() + text.len() <= TEXT_BYTES_MAX =>
            {
                Some(format!("{old}{text}"))
            }
            (Command::Delete { .. }, Some(_)) => None,
            _ => return Ok(false),
        };
        match &new {
            Some(text) => {
                self.writer.execute("REPLACE INTO documents VALUES (?, ?)", [key, text])?
            }
            None => self.writer.execute("DELETE FROM documents WHERE key = ?", [key])?,
        };
        self.hash += checksum(key, new.as_deref()) - checksum(key, old.as_deref());
        Ok(true)
    }

    fn state_hash(&self) -> u64 {
        // The engine does not compare 0, which would hide a database that has been emptied.
        self.hash.cast_unsigned() + 1
    }

    fn commit(&mut self, index: LogIndex) -> Result<(), StoreError> {
        commit(&self.writer, self.hash, index)?;
        Ok(self.limit_wal()?)
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        // One synchronous write makes all earlier ones durable.
        Ok(self.writer.execute_batch(
            "PRAGMA synchronous = FULL; UPDATE raft SET syncs = syncs + 1; PRAGMA synchronous = NORMAL",
        )?)
    }

    fn view(&self) -> Reader {
        self.reader.clone()
    }

    fn snapshot(&mut self) -> Result<Records, StoreError> {
        let connection = Connection::open(&self.path)?;
        // The transaction sees the database as of its first read.
        connection.execute_batch("BEGIN")?;
        connection.query_row("SELECT applied FROM raft", [], |_| Ok(()))?;
        let (snapshot, mut after) = (Arc::new(Mutex::new(Ok(connection))), 0_i64);
        self.snapshots.push(Arc::downgrade(&snapshot));
        let mut next = move || {
            let snapshot = snapshot.lock().unwrap();
            let connection = snapshot.as_ref().map_err(String::clone)?;
            let sql =
                "SELECT rowid, key, text FROM documents WHERE rowid > ? ORDER BY rowid LIMIT 1";
            let row = connection.query_row(sql, [after], |row| row.try_into()).optional()?;
            Ok(row.map(|(rowid, key, text): (i64, String, String)| {
                after = rowid;
                quorate_engine::encode(&(key, text))
            }))
        };
        Ok(Box::new(std::iter::from_fn(move || next().transpose())))
    }

    fn restore(_: &Context, dir: &StoreDir) -> Result<Box<dyn Restorer>, StoreError> {
        let connection = Connection::open(dir.path().join("documents.db"))?;
        // The engine discards an unfinished restore, so it needs no journal.
        connection.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = FULL; BEGIN")?;
        connection.execute_batch(SCHEMA)?;
        Ok(Box::new(Loader { connection, hash: 0 }))
    }
}

struct Loader {
    connection: Connection,
    hash: i64,
}

impl Restorer for Loader {
    fn push(&mut self, record: &[u8]) -> Result<(), StoreError> {
        let row: (String, String) = quorate_engine::decode(record)?;
        self.hash += checksum(&row.0, Some(&row.1));
        Ok(self.connection.execute("INSERT INTO documents VALUES (?, ?)", row).map(drop)?)
    }

    fn finish(self: Box<Self>, index: LogIndex) -> Result<(), StoreError> {
        commit(&self.connection, self.hash, index)
    }
}

async fn answer(node: &Node<InStore<Database>>, line: &str) -> Result<String, StoreError> {
    let command = match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
        ["put", key, text] => Command::Put { key: key.into(), text: text.into() },
        ["append", key, text] => Command::Append { key: key.into(), text: text.into() },
        ["delete", key] => Command::Delete { key: key.into() },
        ["get", key] => return Ok(node.read().await?.get(key)?.unwrap_or_default()),
        ["digest"] => {
            let reader = node.read().await?;
            return Ok(format!(
                "{:?}",
                tokio::task::spawn_blocking(move || reader.digest()).await??
            ));
        }
        ["leader"] => return Ok((node.leader() == Some(node.id())).to_string()),
        ["add-member", url] => {
            let id = node.add_learner(url).await?;
            return Ok(node.promote_when_ready(id).await.map(|()| id.to_string())?);
        }
        ["backup", path] => return Ok(node.backup(path).await.map(|()| "saved".into())?),
        _ => return Err("unknown request".into()),
    };
    Ok(node.propose(command).await?.to_string())
}

async fn serve(node: Node<InStore<Database>>, address: &str) -> std::io::Result<()> {
    let listener = tokio::net::TcpListener::bind(address).await?;
    loop {
        let (node, (reader, mut writer)) = (node.clone(), listener.accept().await?.0.into_split());
        tokio::spawn(async move {
            let mut lines = BufReader::new(reader).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                let reply = answer(&node, &line).await.unwrap_or_else(|it| format!("error: {it}"));
                let Ok(()) = writer.write_all((reply + "\n").as_bytes()).await else { break };
            }
        });
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), String> {
    let [_, dir, address, url, all @ ..] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: sqlite DATA_DIR CLIENT_ADDRESS OWN_URL PEER_URL...".into());
    };
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let node =
        Node::start(Config::new("sqlite", dir, url, all)).await.map_err(|e| e.to_string())?;
    tokio::select! {
        exit = node.stopped() => exit.map_err(|error| error.to_string()),
        end = serve(node.clone(), address) => end.map_err(|error| format!("{address}: {error}")),
    }
}
