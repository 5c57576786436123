//! Links the unoptimized program at a fixed address. It has 300,000 relocations otherwise, and tests start it thousands of times.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
