//! Build script. Compiles the server's allocator for the meter.

#[path = "../../cli/build_allocator.rs"]
mod build_allocator;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../../cli/build_allocator.rs");
    build_allocator::compile()
}
