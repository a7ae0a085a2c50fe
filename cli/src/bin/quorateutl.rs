//! The tool for data directories and backups as a standalone binary. `quorate utl` runs the same
//! code.

#[global_allocator]
static ALLOCATOR: quorate_cli::allocator::Mimalloc = quorate_cli::allocator::Mimalloc;

fn main() -> std::process::ExitCode {
    quorate_cli::signals::emulate_defaults_as_process_1();
    quorate_cli::utl::run(std::env::args_os().collect::<Vec<_>>()).finish()
}
