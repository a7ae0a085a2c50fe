//! Enables this crate's debug assertions in development and test builds.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // Enable `debug_assertions` here and not in the Cargo profile. The profile's setting would also
    // enable the standard library's own debug checks, which are compiled into every use of a slice
    // or a map.
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo:rustc-cfg=debug_assertions");
    }
}
