//! Signal handling. The first SIGTERM or SIGINT starts a graceful shutdown, and the second exits
//! immediately. SIGHUP, which closed terminals and log rotation scripts send, is ignored: the
//! server has no log file of its own.

use corering_cluster::control::{ControlEvent, ControlSender};
use corering_exec::exit;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// Starts forwarding signals to `control`.
pub fn listen(control: ControlSender) -> std::io::Result<()> {
    let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP])?;
    std::thread::Builder::new().name("corering-signal".to_owned()).spawn(move || {
        let mut stopping = false;
        for signal in signals.forever() {
            if signal == SIGHUP {
                tracing::info!("SIGHUP ignored; change settings with CONFIG SET or a restart");
                continue;
            }
            if stopping {
                tracing::warn!("second signal received: exiting immediately, without a checkpoint");
                exit::now(exit::SECOND_SIGNAL);
            }
            stopping = true;
            let reason = if signal == SIGTERM { "SIGTERM" } else { "SIGINT" };
            control.send(ControlEvent::Stop { save: true, reason });
        }
    })?;
    Ok(())
}
