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
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS documents (key TEXT PRIMARY KEY, text TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS raft (id INTEGER PRIMARY KEY, applied INTEGER, syncs INTEGER);
    INSERT OR IGNORE INTO raft VALUES (0, 0, 0);";
/// The longest document, so that each fits in a record of a snapshot.
const TEXT_BYTES_MAX: usize = 4 << 20;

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
}

/// A second connection, which sees only committed transactions.
#[derive(Clone, Debug)]
pub struct Reader(Arc<Mutex<Connection>>);

impl Reader {
    pub fn get(&self, key: &str) -> rusqlite::Result<Option<String>> {
        let sql = "SELECT text FROM documents WHERE key = ?";
        self.0.lock().unwrap().query_row(sql, [key], |row| row.get(0)).optional()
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
        // In this mode a commit is atomic, but does not wait for the disk.
        writer.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL")?;
        writer.execute_batch(SCHEMA)?;
        let applied: i64 = writer.query_row("SELECT applied FROM raft", [], |row| row.get(0))?;
        let reader = Reader(Arc::new(Mutex::new(Connection::open(&path)?)));
        Ok((Database { path, writer, reader }, LogIndex(applied.try_into()?)))
    }

    fn apply(&mut self, command: Command) -> Result<bool, StoreError> {
        if self.writer.is_autocommit() {
            self.writer.execute_batch("BEGIN")?;
        }
        let changed = match command {
            Command::Put { key, text } => {
                self.writer.execute("INSERT OR REPLACE INTO documents VALUES (?, ?)", [key, text])
            }
            Command::Append { key, text } => self.writer.execute(
                "UPDATE documents SET text = text || ?2
                 WHERE key = ?1 AND octet_length(text || ?2) <= ?3",
                (key, text, TEXT_BYTES_MAX as i64),
            ),
            Command::Delete { key } => {
                self.writer.execute("DELETE FROM documents WHERE key = ?", [key])
            }
        };
        Ok(changed? > 0)
    }

    fn commit(&mut self, index: LogIndex) -> Result<(), StoreError> {
        self.writer.execute("UPDATE raft SET applied = ?", [i64::try_from(index.0)?])?;
        if !self.writer.is_autocommit() {
            self.writer.execute_batch("COMMIT")?;
        }
        Ok(())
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
        let mut after = 0_i64;
        let mut next = move || {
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
        Ok(Box::new(Loader(connection)))
    }
}

struct Loader(Connection);

impl Restorer for Loader {
    fn push(&mut self, record: &[u8]) -> Result<(), StoreError> {
        let row: (String, String) = quorate_engine::decode(record)?;
        Ok(self.0.execute("INSERT INTO documents VALUES (?, ?)", row).map(drop)?)
    }

    fn finish(self: Box<Self>, index: LogIndex) -> Result<(), StoreError> {
        self.0.execute("UPDATE raft SET applied = ?", [i64::try_from(index.0)?])?;
        Ok(self.0.execute_batch("COMMIT")?)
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
    let node =
        Node::start(Config::new("sqlite", dir, url, all)).await.map_err(|e| e.to_string())?;
    tokio::select! {
        exit = node.exited() => exit.map_err(|error| error.to_string()),
        end = serve(node.clone(), address) => end.map_err(|error| format!("{address}: {error}")),
    }
}
