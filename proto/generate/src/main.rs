//! Compiles `proto/*.proto` into `crates/etcd-api/generated`, without protoc:
//!
//! ```text
//! cargo run --manifest-path proto/generate/Cargo.toml
//! ```
//!
//! prost generates the messages. Each service becomes an invocation of the `service!` macro
//! (`crates/etcd-api/src/grpc/mod.rs`). A test in `crates/etcd-api/src/proto.rs` fails if the generated code is out of
//! date.

use prost_build::{Config, Method, Service, ServiceGenerator};
use std::path::{Path, PathBuf};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).parent().ok_or("no folder above")?;
    let out = folder.join("../crates/etcd-api/generated");
    let files = std::fs::read_dir(folder)?.flatten().map(|entry| entry.path());
    let mut sources: Vec<PathBuf> =
        files.filter(|path| path.extension().is_some_and(|end| end == "proto")).collect();
    sources.sort();

    let mut compiler = protox::Compiler::new([folder])?;
    compiler.include_imports(true).include_source_info(true).open_files(&sources)?;
    Config::new()
        .enable_type_names()
        .bytes(["."])
        // The order of a `HashMap` is random, so it would differ between two runs of a simulation.
        .btree_map(["."])
        .service_generator(Box::new(Services))
        .out_dir(&out)
        .compile_fds(compiler.file_descriptor_set())?;
    // The JSON gateway uses these descriptors. It does not need source comments, so omit them.
    let descriptors = compiler.include_source_info(false).encode_file_descriptor_set();
    std::fs::write(out.join("descriptors.bin"), descriptors)?;

    let mut sum = crc32fast::Hasher::new();
    for source in &sources {
        sum.update(&std::fs::read(source)?);
    }
    Ok(std::fs::write(out.join("sources.crc"), format!("{:08x}\n", sum.finalize()))?)
}

struct Services;

impl ServiceGenerator for Services {
    fn generate(&mut self, service: Service, out: &mut String) {
        let Service { name, package, proto_name, methods, .. } = service;
        let module = name.to_lowercase();
        let list = |streams: (bool, bool)| -> String {
            let is_so = |it: &&Method| (it.client_streaming, it.server_streaming) == streams;
            methods.iter().filter(is_so).map(method).collect()
        };
        assert_eq!(list((true, false)), "", "no stream of requests has a single answer");
        *out += &format!(
            "crate::grpc::service! {{ \"{package}.{proto_name}\", \
             {module}_server::{name}, {module}_client::{name}Client, \
             unary {{ {} }} server_stream {{ {} }} bidi_stream {{ {} }} }}",
            list((false, false)),
            list((false, true)),
            list((true, true)),
        );
    }
}

fn method(method: &Method) -> String {
    let Method { name, proto_name, input_type, output_type, .. } = method;
    // The macro uses the type inside a nested module, so the path must be absolute.
    let output_type = output_type.replace("super::", "crate::proto::");
    let sent = match output_type.as_str() {
        _ if !method.client_streaming => String::new(),
        // `WatchFrame` has the same wire format, but holds events that were encoded once for all
        // watchers.
        "WatchResponse" => "as crate::encoding::WatchFrame".to_string(),
        same => format!("as {same}"),
    };
    format!("\"{proto_name}\" {name}({input_type}) -> {output_type} {sent};")
}
