//! Tells the program its compiler's version: `--version` names it where etcd names Go. And gives builds for
//! tests the program's own debug assertions, without the standard library's checks of its unsafe code that come
//! with the profile's switch: those are compiled into every use of a slice or a map.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let rustc = std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let said = std::process::Command::new(rustc).arg("--version").output()?;
    println!("cargo:rerun-if-env-changed=RUSTC");
    println!("cargo:rustc-env=QUORATE_RUSTC={}", String::from_utf8(said.stdout)?.trim());
    if std::env::var("PROFILE")? == "debug" {
        println!("cargo:rustc-cfg=debug_assertions");
    }
    Ok(())
}
