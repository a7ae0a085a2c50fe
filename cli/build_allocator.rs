//! Compiles mimalloc, the allocator of the binaries and of the engine's meter.

use std::path::PathBuf;

pub fn compile() -> Result<(), Box<dyn std::error::Error>> {
    // Compile mimalloc here in order to set MI_ENABLE_LARGE_PAGES. The libmimalloc-sys crate has no
    // feature for that setting, and CFLAGS in .cargo/config.toml would not apply to `cargo
    // install`. libmimalloc-sys only supplies the sources, and is never linked.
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
        // Disable transparent huge pages for the process. The first access to a huge page stalls
        // while the kernel zeroes all 2 MiB of it.
        .define("MI_DEFAULT_ALLOW_THP", "0")
        // Disable mimalloc's large pages, which hold blocks of 84 to 512 KiB. They waste memory: a
        // single live block can keep a whole 4 MiB page allocated, and each thread has its own
        // pages for each size class.
        .define("MI_ENABLE_LARGE_PAGES", "0")
        // Reserve address space in steps of 64 MiB instead of 1 GiB. RLIMIT_DATA counts all of it, so
        // under such a limit nothing would be left for zstd's memory and for new threads.
        .define("MI_DEFAULT_ARENA_RESERVE", "65536L")
        .try_compile("quorate_mimalloc")?;
    Ok(())
}
