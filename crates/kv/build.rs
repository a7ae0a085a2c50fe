//! Enables this crate's debug assertions in development and test builds.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // Set the `debug_assertions` cfg here instead of using `debug-assertions` in the Cargo profile.
    // The profile setting would also enable the standard library's checks of its unsafe code, which
    // are compiled into every use of a slice or a map.
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo:rustc-cfg=debug_assertions");
    }
}
