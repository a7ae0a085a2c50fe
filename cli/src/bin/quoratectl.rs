//! The client as a standalone binary. `quorate ctl` runs the same code.

fn main() -> std::process::ExitCode {
    quorate_cli::ctl::run(std::env::args_os().collect::<Vec<_>>()).finish()
}
