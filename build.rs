//! Tells the program its compiler's version: `--version` names it where etcd names Go.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let rustc = std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let said = std::process::Command::new(rustc).arg("--version").output()?;
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-env=QUORATE_RUSTC={}", String::from_utf8(said.stdout)?.trim());
    Ok(())
}
