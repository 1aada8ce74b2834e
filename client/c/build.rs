//! Sets the shared library's soname. Increase the soname's version number whenever the ABI breaks.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-cdylib-link-arg=-Wl,-soname,libtenfour.so.0");
}
