//! The types that `proto/generate` generates from `proto/`.
//!
//! Keys and values are `Bytes` that share the buffer in which the request arrived. A request that
//! is kept for long should be copied or encoded once, so that it does not pin that buffer.

// Generated code is exempt from the project's lints.
#![allow(clippy::all, clippy::pedantic, missing_docs, rustdoc::all, unused)]

/// The encoded protobuf descriptors of all messages and services.
pub static DESCRIPTORS: &[u8] = include_bytes!("../generated/descriptors.bin");

pub mod authpb {
    include!("../generated/authpb.rs");
}

pub mod mvccpb {
    include!("../generated/mvccpb.rs");
}

pub mod etcdserverpb {
    include!("../generated/etcdserverpb.rs");
}

pub mod v3lockpb {
    include!("../generated/v3lockpb.rs");
}

pub mod v3electionpb {
    include!("../generated/v3electionpb.rs");
}

/// Quorate's own services, which etcd does not have.
pub mod quorate {
    include!("../generated/quorate.rs");
}

pub mod healthpb {
    include!("../generated/grpc.health.v1.rs");
}

#[cfg(test)]
mod tests {
    #[test]
    fn what_is_generated_is_as_new_as_its_sources() {
        let folder =
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto")).unwrap();
        let mut sources: Vec<_> = folder.map(|entry| entry.unwrap().path()).collect();
        sources.retain(|path| path.extension().is_some_and(|end| end == "proto"));
        sources.sort();
        let text: Vec<u8> = sources.iter().flat_map(|path| std::fs::read(path).unwrap()).collect();
        assert_eq!(
            format!("{:08x}\n", crc32fast::hash(&text)),
            include_str!("../generated/sources.crc"),
            "run: cargo run --manifest-path proto/generate/Cargo.toml"
        );
    }
}
