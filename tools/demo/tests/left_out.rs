//! Ends a plain `cargo test` with a note about the tests that it left out.
//!
//! Without `-p` or `--workspace`, Cargo tests only the workspace's default members. They are limited
//! to the four programs, so that the first build is quick. The demo is the last of them to be tested.

fn main() {
    // nextest asks each test program for its tests, and this one has none.
    if std::env::args().any(|argument| argument == "--list") {
        return;
    }
    eprintln!(
        "note: a plain `cargo test` tests only control-plane, gateway-agent, rampctl and \
         rampmeter-demo.\n      It leaves out the libraries, the simulator and the end-to-end \
         tests. `tests/run.sh` runs them all."
    );
}
