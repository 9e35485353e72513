//! SIGTERM and SIGINT: the first asks the server to stop, the second ends the process where it stands. SIGHUP, which a closed terminal and
//! scripts that rotate logs send, changes nothing: the log is not a file of ours.

use corering_cluster::control::{Control, Event};
use corering_exec::exit;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// From here on signals go to `control`.
pub fn listen(control: Control) -> std::io::Result<()> {
    let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP])?;
    std::thread::Builder::new().name("corering-signal".to_owned()).spawn(move || {
        let mut stopping = false;
        for signal in signals.forever() {
            if signal == SIGHUP {
                tracing::info!("SIGHUP: the server goes on; settings change by CONFIG SET or a restart");
                continue;
            }
            if stopping {
                tracing::warn!("a second signal: ending at once, without a checkpoint");
                exit::now(exit::SECOND_SIGNAL);
            }
            stopping = true;
            let why = if signal == SIGTERM { "SIGTERM" } else { "SIGINT" };
            control.send(Event::Stop { save: true, why });
        }
    })?;
    Ok(())
}
