//! Compiles the allocator, and enables Quorate's own debug assertions in development and test builds.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    // The profile's `debug-assertions` setting would also enable the standard library's checks of
    // its unsafe code, which are compiled into every use of a slice or a map.
    if std::env::var("PROFILE")? == "debug" {
        println!("cargo:rustc-cfg=debug_assertions");
    }

    // libmimalloc-sys has no feature for MI_ENABLE_LARGE_PAGES, and CFLAGS in .cargo/config.toml would
    // not reach `cargo install`. So that crate only supplies the sources; it is never linked.
    let include = PathBuf::from(std::env::var("DEP_MIMALLOC_INCLUDE_DIR")?);
    cc::Build::new()
        .file(include.join("../src/static.c"))
        .include(&include)
        .opt_level(2)
        .warnings(false)
        .flag_if_supported("-ftls-model=initial-exec")
        .define("NDEBUG", None)
        .define("MI_BUILD_RELEASE", None)
        .define("MI_DEBUG", "0")
        // The first access to a transparent huge page waits for 2 MiB to be zeroed.
        .define("MI_NO_THP", "1")
        // With large pages, one live block of 84 to 512 KiB retains up to 4 MiB per size class and thread.
        .define("MI_ENABLE_LARGE_PAGES", "0")
        .try_compile("quorate_mimalloc")?;
    Ok(())
}
