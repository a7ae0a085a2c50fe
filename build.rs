//! Enables this crate's debug assertions in development and test builds.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // Set the cfg here instead of `debug-assertions = true` in Cargo.toml. That setting would also
    // enable the standard library's checks of its own unsafe code, which are compiled into every
    // use of a slice or a map.
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo:rustc-cfg=debug_assertions");
    }
}
