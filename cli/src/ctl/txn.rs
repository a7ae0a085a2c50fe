//! The `txn` command. It reads the comparisons, the success requests and the failure requests from
//! standard input, one per line.

use super::kv::{Del, Get, Put};
use super::output::{Printable, Printer, Renderings, list, object};
use super::{CommandResult, Ctl, Failure, INVALID_INPUT, lease_id, number, parse};
use crate::common::go_quote;
use clap::{Args, Parser};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate::api::proto::etcdserverpb::request_op::Request;
use quorate::api::proto::etcdserverpb::response_op::Response;
use std::io::BufRead;

pub const HELP: &str = "\
Read a transaction from standard input and execute it atomically.

The input has three parts, each ended by an empty line: the comparisons, the requests to run if all
comparisons hold, and the requests to run otherwise. A comparison tests version, create, mod, value
or lease with =, !=, < or >. A request is get, put or del, as on the command line:

    mod(\"key1\") > \"0\"

    put key1 \"it existed\"

    put key1 \"it did not exist\"";

#[derive(Args)]
pub struct Txn {
    /// Prompt for each part of the transaction
    #[arg(short, long)]
    interactive: bool,
    #[arg(hide = true)]
    args: Vec<String>,
}

/// A request as it is typed on a line.
#[derive(Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
enum InputLine {
    Get(Get),
    Put(Put),
    Del(Del),
}

impl Txn {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        if !self.args.is_empty() {
            return Err(Failure::usage("txn command does not accept argument"));
        }

        let mut lines = std::io::stdin().lock();
        let compare = self.part("compares:", &mut lines, compare)?;
        let success = self.part("success requests (get, put, del):", &mut lines, request)?;
        let failure = self.part("failure requests (get, put, del):", &mut lines, request)?;

        let request = pb::TxnRequest { compare, success, failure };
        let reply = ctl.call_kv(request, async |kv, req| kv.txn(req).await).await?.into_inner();
        ctl.print(&Renderings {
            fields: Some(&|out| fields(out, &reply)),
            json: Some(json(&reply)),
            ..Renderings::of(&reply, &|out| simple(out, &reply))
        })
    }

    fn part<T>(
        &self,
        prompt: &str,
        lines: &mut impl BufRead,
        parse: fn(&str) -> Result<T, String>,
    ) -> Result<Vec<T>, Failure> {
        if self.interactive {
            say!("{prompt}");
        }

        let invalid = |why: String| Failure::new(INVALID_INPUT, why);
        let mut all = Vec::new();
        loop {
            let mut line = String::new();
            lines.read_line(&mut line).map_err(|error| invalid(error.to_string()))?;
            match line.trim() {
                "" if line.ends_with('\n') => return Ok(all),
                "" => {
                    let part = prompt.split([':', '(']).next().unwrap_or_default().trim_end();
                    return Err(invalid(format!(
                        "EOF: expected an empty line after the {part}. Nothing was executed. A \
                         transaction has three parts, and each ends with an empty line: the \
                         compares, the success requests and the failure requests"
                    )));
                }
                line => all.push(parse(line).map_err(invalid)?),
            }
        }
    }
}

/// Parses a comparison such as `mod("key") > "0"`.
fn compare(line: &str) -> Result<pb::Compare, String> {
    let malformed = || format!("malformed comparison: {line}");
    let (target, rest) = line.split_once('(').ok_or_else(malformed)?;
    let (key, rest) = go_quote::unquote(rest.trim_start()).ok_or_else(malformed)?;
    let rest = rest.trim_start().strip_prefix(')').ok_or_else(malformed)?.trim_start();
    let (sign, value) = rest.split_at(rest.find([' ', '"']).ok_or_else(malformed)?);
    let (value, _) = go_quote::unquote(value.trim_start()).ok_or_else(malformed)?;

    let result = match sign {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        "<" => CompareResult::Less,
        ">" => CompareResult::Greater,
        _ => return Err(malformed()),
    };

    let text = String::from_utf8_lossy(&value);
    let invalid = |_| format!("invalid txn compare request: {line}");
    let decimal = || number(&text).map_err(invalid);
    let (target, union) = match target.trim() {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(decimal()?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(decimal()?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(decimal()?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.clone().into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(lease_id(&text).map_err(invalid)?)),
        unknown => return Err(format!("{} (unknown target {unknown})", malformed())),
    };

    Ok(pb::Compare {
        result: result as i32,
        target: target as i32,
        key: key.into(),
        range_end: Vec::new().into(),
        target_union: Some(union),
    })
}

fn request(line: &str) -> Result<pb::RequestOp, String> {
    let invalid = || format!("invalid txn request: {line}");
    let words = go_quote::words(line).ok_or_else(invalid)?;
    if words.len() < 2 {
        return Err(format!("invalid txn compare request: {line}"));
    }

    let input_line: InputLine = parse(words).map_err(|_| invalid())?;
    let request = match &input_line {
        InputLine::Get(get) => get.request().map(Request::RequestRange),
        // The value cannot come from standard input, which holds the transaction.
        InputLine::Put(put) => put.request(|| Ok(Vec::new())).map(Request::RequestPut),
        InputLine::Del(del) => del.request().map(Request::RequestDeleteRange),
    };
    Ok(pb::RequestOp { request: Some(request.map_err(|failure| failure.text)?) })
}

fn responses(reply: &pb::TxnResponse) -> impl Iterator<Item = &Response> {
    reply.responses.iter().filter_map(|response| response.response.as_ref())
}

fn simple(out: &mut Printer, reply: &pb::TxnResponse) {
    out.line(format_args!("{}", if reply.succeeded { "SUCCESS" } else { "FAILURE" }));
    for response in responses(reply) {
        out.line(format_args!(""));
        match response {
            Response::ResponseRange(range) => out.range(range),
            Response::ResponsePut(put) => out.put(put),
            Response::ResponseDeleteRange(deletion) => out.deletion(deletion),
            Response::ResponseTxn(txn) => simple(out, txn),
        }
    }
}

fn fields(out: &mut Printer, reply: &pb::TxnResponse) {
    out.header(&reply.header);
    out.field("Succeeded", reply.succeeded);
    for response in responses(reply) {
        match response {
            Response::ResponseRange(range) => out.range_fields(range),
            Response::ResponsePut(put) => out.put_fields(put),
            Response::ResponseDeleteRange(deletion) => out.deletion_fields(deletion),
            Response::ResponseTxn(txn) => fields(out, txn),
        }
    }
}

fn json(reply: &pb::TxnResponse) -> String {
    let response = |response: &Response| {
        let named = match response {
            Response::ResponseRange(range) => ("response_range", range.json()),
            Response::ResponsePut(put) => ("response_put", put.json()),
            Response::ResponseDeleteRange(gone) => ("response_delete_range", gone.json()),
            Response::ResponseTxn(txn) => ("response_txn", json(txn)),
        };
        object(&[("Response", object(&[named]))])
    };

    // As in the other responses, a field with its default value is omitted.
    let mut all = Vec::new();
    if let Some(header) = &reply.header {
        all.push(("header", header.json()));
    }
    if reply.succeeded {
        all.push(("succeeded", "true".to_string()));
    }
    if !reply.responses.is_empty() {
        all.push(("responses", list(responses(reply).map(response))));
    }
    object(&all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions() {
        let compare = |line| compare(line).map(|compare| (compare.key, compare.target_union));
        let key = bytes::Bytes::from_static(b"k");
        assert_eq!(compare(r#"ver("k") = "3""#), Ok((key.clone(), Some(TargetUnion::Version(3)))));
        assert_eq!(compare(r#"lease("k")>"1f""#), Ok((key, Some(TargetUnion::Lease(0x1f)))));
        for wrong in
            ["", "mod(k) > \"0\"", "mod(\"k\") > 0", "size(\"k\") > \"0\"", "mod(\"k\") ? \"0\""]
        {
            assert!(compare(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn requests() {
        let Ok(pb::RequestOp { request: Some(Request::RequestPut(put)) }) =
            request(r#"put "a b" 'c d' --prev-kv"#)
        else {
            panic!("a put");
        };
        assert_eq!((&put.key[..], &put.value[..], put.prev_kv), (&b"a b"[..], &b"c d"[..], true));
        for wrong in ["put a", "get", "watch a", "put 'a", "put a b --lease=zz"] {
            assert!(request(wrong).is_err(), "{wrong}");
        }
    }
}
