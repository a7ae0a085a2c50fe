//! The `quorate` binary. It runs the server, `ctl` or `utl`, depending on the name under which it
//! is invoked (a link is enough) or on its first argument.

use quorate_cli::{self as cli, Exit, Tool};
use std::ffi::OsString;
use std::process::ExitCode;

// ThreadSanitizer must see each allocation, or it takes reused memory for a race.
#[cfg(not(sanitized))]
#[global_allocator]
static ALLOCATOR: quorate_cli::allocator::Mimalloc = quorate_cli::allocator::Mimalloc;

fn main() -> ExitCode {
    quorate_engine::io::memory::set_release_hook(cli::allocator::release_freed);
    cli::signals::emulate_defaults_as_process_1();
    let (tool, args) = Tool::of(std::env::args_os().collect());
    match tool {
        Tool::Server => serve(args),
        Tool::Ctl => cli::ctl::run(args).finish(),
        Tool::Utl => cli::utl::run(args).finish(),
    }
}

fn serve(args: Vec<OsString>) -> ExitCode {
    let (config, warnings) = match cli::server_config(args.into_iter().skip(1), std::env::vars_os())
    {
        Ok(checked) => checked,
        Err(exit) => return exit.finish(),
    };
    if let Err(error) = cli::server::logging::install(&config.log) {
        return Exit::fail(1, format!("quorate: {error}\n")).finish();
    }
    cli::server::logging::install_panic_hook();
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    match cli::server::serve(&config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            let code = if failure.is_final { cli::EXIT_NO_RESTART } else { 1 };
            // The text can quote a peer.
            let text = failure.text.replace('\n', "\\n");
            cli::server::logging::write_error(&format!("quorate: {text}\n"));
            ExitCode::from(code)
        }
    }
}
