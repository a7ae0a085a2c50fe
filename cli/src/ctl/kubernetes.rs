//! Decodes values for `get --as`: JSON, text, and the objects that a kube-apiserver stores as
//! protobuf.
//!
//! `kubernetes/schema.json.gz` describes the fields of Kubernetes' types. The program in
//! tests/kubernetes/schema generates that schema and the test vectors from Kubernetes itself.
//! Fields that are newer than the schema are omitted from the output.

use super::{CommandResult, Failure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::ValueEnum;
use flate2::read::GzDecoder;
use prost::encoding::{WireType, decode_key, decode_varint};
use quorate::api::proto::mvccpb::KeyValue;
use serde_json::{Map, Value};
use std::sync::LazyLock;
use yaml_rust2::{Yaml, YamlEmitter};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Form {
    Json,
    Yaml,
    /// YAML for `kubectl apply`, without the fields that the API server adds
    Kubernetes,
}

/// Maximum nesting of messages. Types can be recursive, but no real object is nested this deeply.
const DEPTH_MAX: usize = 32;
/// Prefix of an object that is stored as protobuf. `ENCRYPTED` is the prefix of a value that is
/// encrypted at rest.
const PROTOBUF: &[u8] = b"k8s\0";
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// The metadata fields that an API server adds to an object.
const SERVER_METADATA_FIELDS: &[&str] = &[
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "managedFields",
    "ownerReferences",
    "resourceVersion",
    "selfLink",
    "uid",
];

static SCHEMA: LazyLock<Value> = LazyLock::new(|| {
    let packed = &include_bytes!("kubernetes/schema.json.gz")[..];
    serde_json::from_reader(GzDecoder::new(packed)).expect("the embedded file is valid")
});

impl Form {
    /// Prints the values in this format. A value that cannot be decoded is reported, and the others
    /// are still printed.
    pub fn print(self, kvs: &[KeyValue]) -> CommandResult {
        let mut outcome = Ok(());
        for kv in kvs {
            let key = String::from_utf8_lossy(&kv.key).escape_debug().to_string();
            match self.text(kv) {
                Ok(text) if self == Form::Json => super::say_lines(&text)?,
                Ok(text) => super::say_lines(&format!("--- # {key}\n{text}"))?,
                Err(why) => {
                    eprintln!("Error: {key}: {why}");
                    outcome = Err(Failure::silent(1));
                }
            }
        }
        outcome
    }

    fn text(self, kv: &KeyValue) -> Result<String, &'static str> {
        let mut value = read(&kv.value, kv.mod_revision)?;
        if self == Form::Kubernetes {
            let object = value.as_object_mut().filter(|object| object.contains_key("kind"));
            let object = object.ok_or("the value is not an object")?;
            object.remove("status");
            if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
                metadata.retain(|name, _| !SERVER_METADATA_FIELDS.contains(&name.as_str()));
            }
        }

        let text = match (self, std::str::from_utf8(&kv.value)) {
            // The stored JSON contains an integer so large that the parser rounded it. Print the
            // original text instead of the parsed `value`. This also works for YAML output, because
            // JSON is valid YAML.
            (Form::Json | Form::Yaml, Ok(json)) if is_rounded(&value) => json.trim().to_string(),
            (Form::Json, _) => format!("{value:#}"),
            _ => yaml_text(&value),
        };

        // Escape DEL and the C1 control characters, which JSON leaves unescaped but terminals
        // interpret. They can occur only inside quoted strings, so a `\u` escape is always valid.
        let escaped = |c: char| match c {
            '\x7f'..='\u{9f}' => format!("\\u{:04x}", c as u32),
            c => c.to_string(),
        };
        Ok(text.chars().map(escaped).collect())
    }
}

/// Returns whether `value` contains an integer that was too large to parse exactly.
fn is_rounded(value: &Value) -> bool {
    match value {
        Value::Number(number) => {
            number.is_f64() && number.as_f64().is_some_and(|it| it.abs() > 9e18)
        }
        Value::Array(all) => all.iter().any(is_rounded),
        Value::Object(all) => all.values().any(is_rounded),
        _ => false,
    }
}

/// Decodes a stored value. A Kubernetes object gets `revision` as its `resourceVersion`, as an API
/// server would show it.
fn read(value: &[u8], revision: i64) -> Result<Value, &'static str> {
    if value.starts_with(ENCRYPTED) {
        return Err(
            "the value is encrypted at rest; only the Kubernetes API server can decrypt it",
        );
    }

    let mut value = match value.strip_prefix(PROTOBUF) {
        Some(stored) => object(stored).ok_or(
            "cannot decode the Kubernetes object: this version of quorate does not know its kind \
             or one of its fields",
        )?,
        None => match (serde_json::from_slice(value), std::str::from_utf8(value)) {
            (Ok(value), _) => value,
            (_, Ok(text)) => Value::from(text),
            _ => return Err("the value is neither text nor a Kubernetes object"),
        },
    };

    if value.get("apiVersion").is_some()
        && let Some(Value::Object(metadata)) = value.get_mut("metadata")
    {
        metadata.insert("resourceVersion".into(), revision.to_string().into());
    }
    Ok(value)
}

/// The value of one protobuf field in wire format.
#[derive(Clone, Copy)]
enum WireValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

fn wire_fields(mut wire: &[u8]) -> Option<Vec<(u32, WireValue<'_>)>> {
    let mut fields = Vec::new();
    while !wire.is_empty() {
        let (number, kind) = decode_key(&mut wire).ok()?;
        let part = match kind {
            WireType::Varint => WireValue::Number(decode_varint(&mut wire).ok()?),
            WireType::SixtyFourBit => {
                let (bytes, rest) = wire.split_first_chunk()?;
                wire = rest;
                WireValue::Number(u64::from_le_bytes(*bytes))
            }
            WireType::LengthDelimited => {
                let length = usize::try_from(decode_varint(&mut wire).ok()?).ok()?;
                let (bytes, rest) = wire.split_at_checked(length)?;
                wire = rest;
                WireValue::Bytes(bytes)
            }
            _ => return None,
        };
        fields.push((number, part));
    }
    Some(fields)
}

/// Returns the last value of the bytes field with this field `number` in the protobuf message
/// `wire`. Returns an empty slice if the field is absent, and `None` if it is malformed.
fn bytes_of(wire: &[u8], number: u32) -> Option<&[u8]> {
    let found = wire_fields(wire)?.into_iter().rfind(|(one, _)| *one == number);
    match found {
        Some((_, WireValue::Bytes(bytes))) => Some(bytes),
        Some(_) => None,
        None => Some(&[]),
    }
}

/// Returns the last value of the integer field with this field `number` in the protobuf message
/// `wire`. Returns 0 if the field is absent, and `None` if it is malformed.
fn number_of(wire: &[u8], number: u32) -> Option<i64> {
    let found = wire_fields(wire)?.into_iter().rfind(|(one, _)| *one == number);
    match found {
        Some((_, WireValue::Number(value))) => Some(value as i64),
        Some(_) => None,
        None => Some(0),
    }
}

fn text(bytes: &[u8]) -> Value {
    Value::from(String::from_utf8_lossy(bytes))
}

/// Decodes a Kubernetes protobuf envelope, which has the API version and kind in field 1 and the
/// object in field 2.
fn object(stored: &[u8]) -> Option<Value> {
    let (type_meta, raw) = (bytes_of(stored, 1)?, bytes_of(stored, 2)?);
    let (version, kind) = (text(bytes_of(type_meta, 1)?), text(bytes_of(type_meta, 2)?));
    let at = SCHEMA["kinds"].get(format!("{}/{}", version.as_str()?, kind.as_str()?))?.as_u64()?;

    let mut object = Map::from_iter([("apiVersion".into(), version), ("kind".into(), kind)]);
    message(usize::try_from(at).ok()?, raw, &mut object, 0)?;
    Some(Value::Object(object))
}

/// Decodes the protobuf message `wire`, and adds its fields to `into`. `at` is the index of the
/// message's type in the schema.
fn message(at: usize, wire: &[u8], into: &mut Map<String, Value>, depth: usize) -> Option<()> {
    if depth >= DEPTH_MAX {
        return None;
    }

    // Each field in the schema is a list: its number, name and kind, and whether zero is omitted.
    let fields = SCHEMA["types"][at].as_array()?;
    for (number, part) in wire_fields(wire)? {
        let Some(field) = fields.iter().find(|field| field[0] == number) else { continue };
        let (name, kind) = (field[1].as_str()?, field[2].as_str()?);

        if name.is_empty()
            && let WireValue::Bytes(inner) = part
        {
            // A field without a name is inlined: its own fields belong to this object.
            message(kind.parse().ok()?, inner, into, depth + 1)?;
        } else if let Some(kind) = kind.strip_prefix("[]") {
            let all = into.entry(name).or_insert_with(|| Value::Array(Vec::new()));
            all.as_array_mut()?.push(value(kind, part, depth)?);
        } else if let (Some(kind), WireValue::Bytes(entry)) = (kind.strip_prefix("{}"), part) {
            let (_, inner) = wire_fields(entry)?.into_iter().find(|(number, _)| *number == 2)?;
            let all = into.entry(name).or_insert_with(|| Value::Object(Map::new()));
            let key = String::from_utf8_lossy(bytes_of(entry, 1)?).into_owned();
            all.as_object_mut()?.insert(key, value(kind, inner, depth)?);
        } else {
            let value = value(kind, part, depth)?;
            let is_zero = value.is_null() || value == "" || value == 0 || value == false;
            let omits_zero = field[3] == 1;
            if !(is_zero && omits_zero) {
                into.insert(name.to_string(), value);
            }
        }
    }
    Some(())
}

/// Decodes one value. tests/kubernetes/schema/main.go explains the letters in `kind`.
fn value(kind: &str, part: WireValue<'_>, depth: usize) -> Option<Value> {
    Some(match (kind, part) {
        ("s", WireValue::Bytes(bytes)) => text(bytes),
        ("i", WireValue::Number(number)) => Value::from(number as i64),
        ("b", WireValue::Number(number)) => Value::from(number != 0),
        ("d", WireValue::Number(bits)) => Value::from(f64::from_bits(bits)),
        ("x", WireValue::Bytes(bytes)) => Value::from(BASE64_STANDARD.encode(bytes)),
        ("Q", WireValue::Bytes(quantity)) => text(bytes_of(quantity, 1)?),
        ("T" | "M", WireValue::Bytes([])) => Value::Null,
        ("T" | "M", WireValue::Bytes(time)) => {
            let nanos = u32::try_from(number_of(time, 2)?).ok()?;
            let time = chrono::DateTime::from_timestamp(number_of(time, 1)?, nanos)?;
            let form = if kind == "T" { "%Y-%m-%dT%H:%M:%SZ" } else { "%Y-%m-%dT%H:%M:%S%.6fZ" };
            Value::from(time.format(form).to_string())
        }
        ("I", WireValue::Bytes(either)) => match number_of(either, 1)? {
            0 => Value::from(number_of(either, 2)?),
            _ => text(bytes_of(either, 3)?),
        },
        ("J", WireValue::Bytes(raw)) => match bytes_of(raw, 1)? {
            [] => Value::Null,
            json => serde_json::from_slice(json).ok()?,
        },
        ("L", WireValue::Bytes(list)) => {
            let items = wire_fields(list)?.into_iter().map(|(_, item)| value("s", item, depth));
            items.collect::<Option<Vec<Value>>>()?.into()
        }
        (at, WireValue::Bytes(inner)) => {
            let mut object = Map::new();
            message(at.parse().ok()?, inner, &mut object, depth + 1)?;
            Value::Object(object)
        }
        _ => return None,
    })
}

/// Formats `value` as YAML, without the leading `---` line.
fn yaml_text(value: &Value) -> String {
    let mut text = String::new();
    let mut emitter = YamlEmitter::new(&mut text);
    emitter.dump(&yaml(value)).expect("writing to memory cannot fail");
    text.strip_prefix("---").unwrap_or(&text).trim_start().to_string()
}

fn yaml(value: &Value) -> Yaml {
    match value {
        Value::Null => Yaml::Null,
        Value::Bool(is) => Yaml::Boolean(*is),
        Value::Number(number) => match number.as_i64() {
            Some(number) => Yaml::Integer(number),
            None => Yaml::Real(number.to_string()),
        },
        // YAML 1.1 parsers read `1_000` and `0b11` as numbers, so quote every string that starts
        // like a number. The quoted string is wrapped in `Yaml::Real`, although it is not a float,
        // because the emitter writes that variant verbatim.
        Value::String(text)
            if text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c))
                || text.contains(char::is_control) =>
        {
            Yaml::Real(value.to_string())
        }
        Value::String(text) => Yaml::String(text.clone()),
        Value::Array(all) => Yaml::Array(all.iter().map(yaml).collect()),
        Value::Object(all) => {
            let pair = |(name, value): (&String, &Value)| (yaml(&name[..].into()), yaml(value));
            Yaml::Hash(all.iter().map(pair).collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yaml_rust2::YamlLoader;

    fn read_again(value: &Value) -> Value {
        fn json(yaml: &Yaml) -> Value {
            match yaml {
                Yaml::Null => Value::Null,
                Yaml::Boolean(is) => (*is).into(),
                Yaml::Integer(number) => (*number).into(),
                Yaml::String(text) => text.as_str().into(),
                Yaml::Array(all) => all.iter().map(json).collect(),
                Yaml::Hash(all) => {
                    let pair = |(name, value): (&Yaml, &Yaml)| {
                        (name.as_str().expect("a name").to_string(), json(value))
                    };
                    all.iter().map(pair).collect()
                }
                other => panic!("{other:?}"),
            }
        }
        let text = yaml_text(value);
        json(&YamlLoader::load_from_str(&text).expect(&text)[0])
    }

    #[test]
    fn objects_are_what_an_api_server_shows() {
        let vectors: Value = serde_json::from_str(include_str!("kubernetes/vectors.json"))
            .expect("the embedded file is valid");
        for vector in vectors.as_array().expect("a list") {
            let stored = vector["kept"].as_str().expect("text");
            let stored = BASE64_STANDARD.decode(stored).expect("base64");
            let mut shown = vector["shown"].clone();
            shown["metadata"]["resourceVersion"] = "7".into();
            let value = read(&stored, 7).expect("a kind that is known");
            assert_eq!(value, shown, "{value:#}");
            assert_eq!(read_again(&value), value);
            // Truncated or corrupted input must not cause a panic.
            for end in 0..stored.len() {
                let _ = read(&stored[..end], 7);
                let mut other = stored.clone();
                other[end] ^= 0x55;
                let _ = read(&other, 7);
            }
        }
    }

    #[test]
    fn other_values() {
        assert_eq!(read(b"{\"a\":1}", 7).expect("JSON")["a"], 1);
        assert_eq!(read(b"two\nlines\n", 7).expect("text"), "two\nlines\n");
        assert!(read(b"k8s:enc:aescbc:v1:k:x", 7).expect_err("a secret").contains("encrypted"));
        assert!(read(b"\xff", 7).is_err() && read(b"k8s\0\xff", 7).is_err());
        for text in ["a: b", "1", "true", "two\nlines\n", "", " x", "- a", "#", "\u{7}", "-1\"x\n"]
        {
            assert_eq!(read_again(&Value::from(text)), text);
        }
        assert_eq!(yaml_text(&serde_json::json!({ "a": "1_000" })), "a: \"1_000\"");
        assert_eq!(yaml_text(&serde_json::json!({ "1_000": "a" })), "\"1_000\": a");
        for form in [Form::Json, Form::Yaml] {
            let text = |value: &'static str| {
                form.text(&KeyValue { value: value.into(), ..Default::default() })
            };
            assert_eq!(
                text("[12345678901234567890123]").expect("JSON"),
                "[12345678901234567890123]"
            );
            assert_eq!(text("a\u{9b}2J").expect("text"), r#""a\u009b2J""#);
        }
    }
}
