//! Enables debug assertions in test builds, as the library's build script does.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if std::env::var("PROFILE").as_deref() == Ok("debug") {
        println!("cargo:rustc-cfg=debug_assertions");
    }
}
