//! Enables this crate's debug assertions in development and test builds, as `build.rs` in the
//! repository root does for the `quorate` crate.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if std::env::var("PROFILE").as_deref() == Ok("debug") {
        println!("cargo:rustc-cfg=debug_assertions");
    }
}
