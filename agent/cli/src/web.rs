//! The program `palisade-web`, which the systemd unit of the same name starts.

fn main() -> std::process::ExitCode {
    palisade_web::main()
}
