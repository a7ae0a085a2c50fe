//! Prints a response in the format that `--write-out` selects: simple lines, fields, JSON, a table
//! or raw protobuf. Each format matches etcdctl's exactly.

use super::{CommandResult, Failure, UNSUPPORTED};
use crate::common::{format, go_quote, terminal};
use bytes::BytesMut;
use prost::{Message, Name};
use quorate::api::gateway::{JsonWriter, descriptors};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::mvccpb::KeyValue;
use std::fmt::{Arguments, Display};
use std::io::Write as _;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    #[default]
    Simple,
    Fields,
    Json,
    Protobuf,
    Table,
}

impl Format {
    pub fn named(name: &str) -> Result<Format, Failure> {
        Ok(match name {
            "simple" => Format::Simple,
            "fields" => Format::Fields,
            "json" => Format::Json,
            "protobuf" => Format::Protobuf,
            "table" => Format::Table,
            // If standard output is not a terminal, use etcdctl's exact error text, for the sake of
            // scripts.
            _ if !crate::common::terminal::stdout_is_terminal() => {
                return Err(Failure::new(UNSUPPORTED, "unsupported output format"));
            }
            _ => {
                let why = format!(
                    "unsupported output format {name:?}: expected simple, json, table, fields or \
                     protobuf"
                );
                return Err(Failure::new(UNSUPPORTED, why));
            }
        })
    }

    /// Fails unless the format is `simple` or `table`. Used by commands that have no
    /// machine-readable output.
    pub fn check_text(self) -> CommandResult {
        match self {
            Format::Simple | Format::Table => Ok(()),
            other => Format::refused(&format!("{other:?}").to_lowercase()),
        }
    }

    /// Like `check_text`, for commands that can also print JSON.
    pub fn check_text_or_json(self) -> CommandResult {
        if self == Format::Json { Ok(()) } else { self.check_text() }
    }

    fn refused<T>(name: &str) -> Result<T, Failure> {
        Err(Failure::new(UNSUPPORTED, format!("{name} not supported as output format")))
    }
}

/// How to print one response in each output format. A format's field is `None` if etcdctl does not
/// support that format for the command.
pub struct Renderings<'a> {
    pub simple: &'a dyn Fn(&mut Printer),
    pub fields: Option<&'a dyn Fn(&mut Printer)>,
    /// The text to print for `-w json`. If `None`, `message` is encoded as JSON instead.
    pub json: Option<String>,
    pub message: Option<&'a dyn Printable>,
    pub table: Option<&'a Table<'a>>,
}

pub type Table<'a> = (&'a [&'a str], Vec<Vec<String>>);

impl Default for Renderings<'_> {
    fn default() -> Self {
        Renderings { simple: &|_| {}, fields: None, json: None, message: None, table: None }
    }
}

impl<'a> Renderings<'a> {
    pub fn of(message: &'a dyn Printable, simple: &'a dyn Fn(&mut Printer)) -> Renderings<'a> {
        Renderings { simple, message: Some(message), ..Renderings::default() }
    }

    pub fn print(&self, format: Format, is_hex: bool) -> CommandResult {
        let mut printer = Printer { out: Vec::new(), is_hex };
        match (format, self) {
            (Format::Simple, _) => (self.simple)(&mut printer),
            (Format::Fields, Renderings { fields: Some(fields), .. }) => fields(&mut printer),
            (Format::Json, Renderings { json: Some(json), .. }) => printer.json(json.clone()),
            (Format::Json, Renderings { message: Some(message), .. }) => {
                printer.json(message.json())
            }
            (Format::Protobuf, Renderings { message: Some(message), json: None, .. }) => {
                printer.out = message.protobuf();
            }
            (Format::Table, Renderings { table: Some((names, rows)), .. }) => {
                printer.out = format::table(names, rows).into_bytes();
            }
            (Format::Fields, _) => return Format::refused("fields"),
            (Format::Json, _) => return Format::refused("json"),
            (Format::Protobuf, _) => return Format::refused("protobuf"),
            (Format::Table, _) => return Format::refused("table"),
        }

        printer.print()
    }
}

/// A protobuf message that can be printed. Implemented for every message in `proto/`.
pub trait Printable {
    fn json(&self) -> String;
    fn protobuf(&self) -> Vec<u8>;

    /// Returns the response header, which is the first field of every response.
    fn header(&self) -> Option<pb::ResponseHeader> {
        // To extract the header from any response, decode the response as a `CompactionResponse`.
        // That type has only a header, so all other fields are skipped.
        pb::CompactionResponse::decode(&self.protobuf()[..]).ok()?.header
    }
}

impl<M: Message + Name> Printable for M {
    /// Encodes the message as Go's JSON encoder does: 64-bit integers are numbers, not strings.
    fn json(&self) -> String {
        let kind = descriptors()
            .get_message_by_name(&M::full_name())
            .expect("every message has a descriptor");
        let mut encoded = BytesMut::with_capacity(self.encoded_len());
        self.encode_raw(&mut encoded);

        let mut writer = JsonWriter::new(kind, encoded.len(), "").with_bare_numbers();
        writer.write(&mut encoded).expect("it was just encoded");
        String::from_utf8(writer.take()).expect("JSON is text")
    }

    fn protobuf(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

/// Builds a JSON object from values that are already encoded as JSON.
pub fn object(fields: &[(&str, String)]) -> String {
    let fields: Vec<String> =
        fields.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}

pub fn list(values: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", values.into_iter().collect::<Vec<_>>().join(","))
}

pub fn json_text(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// A buffer of formatted output for standard output.
pub struct Printer {
    out: Vec<u8>,
    is_hex: bool,
}

impl Printer {
    pub fn line(&mut self, text: Arguments<'_>) {
        writeln!(self.out, "{}", terminal::line_for_output(text.to_string()))
            .expect("writing to memory cannot fail");
    }

    pub fn table(&mut self, names: &[&str], rows: &[Vec<String>]) {
        self.out.extend(format::table(names, rows).bytes());
    }

    fn json(&mut self, mut text: String) {
        // Go's JSON encoder escapes these characters, so that its output is safe in HTML.
        for (special, escaped) in [('<', "\\u003c"), ('>', "\\u003e"), ('&', "\\u0026")] {
            if text.contains(special) {
                text = text.replace(special, escaped);
            }
        }

        self.out = terminal::line_for_output(text).into_bytes();
        self.out.push(b'\n');
    }

    /// Writes a key or value on its own line: as raw bytes, or with `--hex` as `\xNN` for each
    /// byte.
    pub fn bytes(&mut self, bytes: &[u8]) {
        if self.is_hex {
            self.out.extend_from_slice(go_quote::escape_all(bytes).as_bytes());
        } else {
            self.out.extend_from_slice(bytes);
        }
        self.out.push(b'\n');
    }

    pub fn pair(&mut self, kv: &KeyValue) {
        self.bytes(&kv.key);
        self.bytes(&kv.value);
    }

    pub fn field(&mut self, name: &str, value: impl Display) {
        self.line(format_args!("\"{name}\" : {value}"));
    }

    pub fn quoted(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.field(name, go_quote::quote(value.as_ref()));
    }

    pub fn id(&mut self, name: &str, id: u64) {
        if self.is_hex {
            self.field(name, format_args!("{id:x}"));
        } else {
            self.field(name, id);
        }
    }

    pub fn lease(&mut self, name: &str, id: i64) {
        if self.is_hex {
            self.field(name, format_args!("{id:016x}"));
        } else {
            self.field(name, id);
        }
    }

    pub fn header(&mut self, header: &Option<pb::ResponseHeader>) {
        let header = header.unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        if header.revision > 0 {
            self.field("Revision", header.revision);
        }
        self.field("RaftTerm", header.raft_term);
    }

    pub fn rows(&mut self, (_, rows): &Table<'_>) {
        for row in rows.iter().map(|row| row.join(", ")) {
            let row = if terminal::stdout_is_terminal() {
                go_quote::escape_controls(&row, &[])
            } else {
                row
            };
            self.line(format_args!("{row}"));
        }
    }

    /// Writes a table with headers on a terminal, and comma-separated rows for scripts.
    pub fn rows_or_table(&mut self, table: &Table<'_>) {
        if terminal::stdout_is_terminal() {
            self.table(table.0, &table.1);
        } else {
            self.rows(table);
        }
    }

    /// Writes all fields of a key-value pair, with `before` as a prefix of each field name.
    pub fn pair_fields(&mut self, before: &str, kv: &KeyValue) {
        self.quoted(&format!("{before}Key"), &kv.key);
        self.field(&format!("{before}CreateRevision"), kv.create_revision);
        self.field(&format!("{before}ModRevision"), kv.mod_revision);
        self.field(&format!("{before}Version"), kv.version);
        self.quoted(&format!("{before}Value"), &kv.value);
        self.lease(&format!("{before}Lease"), kv.lease);
    }

    fn print(&self) -> CommandResult {
        let mut out = std::io::stdout().lock();
        out.write_all(&self.out).and_then(|()| out.flush()).map_err(Failure::from)
    }
}

/// Methods that print KV responses. The `txn` command also uses them, for the responses inside a
/// transaction.
impl Printer {
    pub fn range(&mut self, reply: &pb::RangeResponse) {
        reply.kvs.iter().for_each(|kv| self.pair(kv));
    }

    pub fn range_fields(&mut self, reply: &pb::RangeResponse) {
        self.header(&reply.header);
        reply.kvs.iter().for_each(|kv| self.pair_fields("", kv));
        self.field("More", reply.more);
        self.field("Count", reply.count);
    }

    pub fn put(&mut self, reply: &pb::PutResponse) {
        self.line(format_args!("OK"));
        reply.prev_kv.iter().for_each(|kv| self.pair(kv));
    }

    pub fn put_fields(&mut self, reply: &pb::PutResponse) {
        self.header(&reply.header);
        reply.prev_kv.iter().for_each(|kv| self.pair_fields("Prev", kv));
    }

    pub fn deletion(&mut self, reply: &pb::DeleteRangeResponse) {
        self.line(format_args!("{}", reply.deleted));
        reply.prev_kvs.iter().for_each(|kv| self.pair(kv));
    }

    pub fn deletion_fields(&mut self, reply: &pb::DeleteRangeResponse) {
        self.header(&reply.header);
        self.field("Deleted", reply.deleted);
        reply.prev_kvs.iter().for_each(|kv| self.pair_fields("Prev", kv));
    }
}
