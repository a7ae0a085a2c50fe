//! Describes command lines and protobuf definitions as lines of text, one for each thing that a
//! user may rely on.
//!
//! This file is compiled twice: against a release, to record tests/compat/interfaces/, and against
//! the current code, by the tests that compare with those records.

use prost_reflect::{DescriptorPool, Kind};
use std::ffi::OsString;

/// The subcommands, options, variables and arguments of `command`, which is typed as `path`.
pub fn command(path: &str, command: &clap::Command) -> Vec<String> {
    let mut lines = vec![format!("command {path}")];
    for (position, _) in command.get_positionals().enumerate() {
        lines.push(format!("argument {path} {}", position + 1));
    }
    for arg in command.get_arguments() {
        lines.extend(arg.get_env().map(|name| format!("variable {path} {}", name.display())));
        let long = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
        let short =
            arg.get_short().into_iter().chain(arg.get_all_short_aliases().unwrap_or_default());
        let takes_value = arg.get_action().takes_values();
        let may_stand_alone =
            !takes_value || arg.get_num_args().is_some_and(|n| n.min_values() == 0);
        for name in long.map(|it| format!("--{it}")).chain(short.map(|it| format!("-{it}"))) {
            if may_stand_alone {
                lines.push(format!("option {path} {name}"));
            }
            if takes_value {
                lines.push(format!("option {path} {name}=VALUE"));
            }
        }
    }
    for subcommand in command.get_subcommands() {
        for name in [subcommand.get_name()].into_iter().chain(subcommand.get_all_aliases()) {
            lines.extend(self::command(&format!("{path} {name}"), subcommand));
        }
    }
    lines
}

/// Every RPC, field and enum value.
pub fn protobuf(descriptors: &[u8]) -> Vec<String> {
    let pool = DescriptorPool::decode(descriptors).expect("valid descriptors");
    let stream = |is_stream| if is_stream { "stream:" } else { "" };
    let mut lines = Vec::new();
    for service in pool.services() {
        lines.extend(service.methods().map(|rpc| {
            let input = format!("{}{}", stream(rpc.is_client_streaming()), rpc.input().full_name());
            let output =
                format!("{}{}", stream(rpc.is_server_streaming()), rpc.output().full_name());
            format!("rpc /{}/{} {input} {output}", service.full_name(), rpc.name())
        }));
    }
    for message in pool.all_messages() {
        lines.extend(message.fields().map(|field| {
            let kind = match field.kind() {
                Kind::Message(message) => message.full_name().to_string(),
                Kind::Enum(values) => values.full_name().to_string(),
                scalar => format!("{scalar:?}"),
            };
            let repeated = if field.is_list() { "repeated:" } else { "" };
            format!("field {} {} {repeated}{kind}", field.full_name(), field.number())
        }));
    }
    for values in pool.all_enums() {
        let name = values.full_name();
        lines
            .extend(values.values().map(|it| format!("enum {name}.{} {}", it.name(), it.number())));
    }
    lines
}

pub type Environment = Vec<(OsString, OsString)>;

/// The ways to set the server flag `name` that `accepts` accepts. It gets arguments and variables.
pub fn flag(name: &str, accepts: impl Fn(Vec<OsString>, Environment) -> bool) -> Vec<String> {
    let forms = [format!("--{name}"), format!("--{name}=VALUE"), format!("--{name} VALUE")];
    let args = |form: &str| form.replace("VALUE", "false").split(' ').map(Into::into).collect();
    let accepted = forms.iter().filter(|form| accepts(args(form), Vec::new()));
    let mut lines: Vec<String> = accepted.map(|form| format!("flag {form}")).collect();
    let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
    // An unknown variable is no error, so only those of known flags are tried.
    if !lines.is_empty() && accepts(Vec::new(), vec![((&variable).into(), "false".into())]) {
        lines.push(format!("variable quorate {variable}"));
    }
    lines
}
