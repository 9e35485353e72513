//! A proxy in front of a shared directory's owner, which breaks a connection at a chosen call.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex};
use std::thread;

use corering_connect::protocol::{Header, Request};
use corering_connect::{ConnectOptions, Connection};
use corering_engine::Options;
use corering_engine::wire::Wire;

#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    LoseRequest,
    LoseReply,
    /// The engine is closed and opened again, too.
    LoseReplyAndOwner,
    /// The request arrives on the old connection, just after its repetition.
    DelayRequest,
    /// The reply is held until [`Proxy::release_reply`].
    HoldReply,
    /// The reply's frame is changed at this byte, and the connection ends after it.
    Damage(usize),
}

#[derive(Default)]
pub struct Plan {
    /// The fault, and the number of calls that pass before it.
    pub fault: Option<(Fault, usize)>,
    /// A planted bug: repeated calls are passed on as new ones.
    pub hides_repeats: bool,
    /// New connections know only the protocol of 517011c.
    pub is_released_server: bool,
    /// Subtracted from the time in each reply.
    pub clock_error_ms: u64,
    on_reply: Option<(u64, Fault)>,
    delayed: Option<(UnixStream, Vec<u8>)>,
    held: Option<(UnixStream, Vec<u8>)>,
    owner: Option<Connection>,
}

pub struct Proxy {
    pub plan: Mutex<Plan>,
    dir: tempfile::TempDir,
}

fn read_frame(mut stream: &UnixStream) -> Option<Vec<u8>> {
    let mut len = [0; 4];
    stream.read_exact(&mut len).ok()?;
    let mut frame = vec![0; u32::from_le_bytes(len) as usize];
    stream.read_exact(&mut frame).ok().map(|()| frame)
}

impl Proxy {
    /// Runs `test` with a connection through a new proxy.
    pub fn run(test: impl FnOnce(&Proxy, &Connection)) {
        let proxy = Arc::new(Proxy { plan: Mutex::default(), dir: tempfile::tempdir().unwrap() });
        proxy.plan.lock().unwrap().owner = Some(proxy.direct());
        let path = proxy.dir.path().join("proxy");
        let (listener, weak) = (UnixListener::bind(&path).unwrap(), Arc::downgrade(&proxy));
        thread::spawn(move || {
            for (client, proxy) in listener.incoming().map_while(|client| client.ok().zip(weak.upgrade())) {
                thread::spawn(move || proxy.relay(&client));
            }
        });
        test(&proxy, &Connection::connect(&format!("unix://{}", path.display()), ConnectOptions::default()).unwrap());
        drop(std::mem::take(&mut *proxy.plan.lock().unwrap()));
        std::fs::remove_dir_all(proxy.dir.path()).unwrap();
    }

    pub fn direct(&self) -> Connection {
        let options =
            Options { shards: Some(2), memtable_bytes: 1 << 20, segment_bytes: 1 << 20, ..Options::default() };
        Connection::open_shared(self.dir.path().join("db"), options).unwrap()
    }

    pub fn inject(&self, fault: Fault, after: usize) {
        self.plan.lock().unwrap().fault = Some((fault, after));
    }

    pub fn release_reply(&self) {
        let mut held = None;
        until(|| {
            held = self.plan.lock().unwrap().held.take();
            held.is_some()
        });
        held.iter_mut().for_each(|(client, frame)| client.write_all(frame).unwrap());
    }

    fn relay(&self, mut client: &UnixStream) {
        // The lines of `CALLS 1 LEADER`.
        BufReader::new(client).lines().take(7).for_each(drop);
        client.write_all(b"+OK\r\n").unwrap();
        let plan = self.plan.lock().unwrap();
        let server = UnixStream::connect(self.dir.path().join("db/shared")).unwrap();
        drop(plan);
        thread::scope(|scope| {
            scope.spawn(|| (self.relay_replies(&server, client), client.shutdown(Shutdown::Both)));
            self.relay_requests(client, &server);
            // The server is not told, as in a partition.
            let _ = client.shutdown(Shutdown::Both);
        });
    }

    fn relay_requests(&self, client: &UnixStream, mut server: &UnixStream) -> Option<()> {
        server.write_all(&read_frame(client)?.to_wire()).ok()?;
        loop {
            let frame = read_frame(client)?;
            let mut request = &frame[..];
            let mut header = Header::decode(&mut request).unwrap();
            let plan = &mut *self.plan.lock().unwrap();
            header.repeat_age_ms.take_if(|_| plan.hides_repeats);
            assert!(!plan.is_released_server || Request::from_wire(request).is_some());
            let is_call = header.id != 0 && request != Request::Ping.to_wire();
            let frame = [&header.to_wire()[..], request].concat().to_wire();
            let delayed = plan.delayed.take();
            match plan.fault.take_if(|_| is_call) {
                Some((fault, after @ 1..)) => plan.fault = Some((fault, after - 1)),
                Some((Fault::LoseRequest, 0)) => return None,
                Some((Fault::DelayRequest, 0)) => {
                    plan.delayed = Some((server.try_clone().unwrap(), frame));
                    return None;
                }
                Some((fault, 0)) => plan.on_reply = Some((header.id, fault)),
                None => {}
            }
            server.write_all(&frame).ok()?;
            delayed.into_iter().for_each(|(mut old, frame)| _ = old.write_all(&frame));
        }
    }

    fn relay_replies(&self, server: &UnixStream, mut client: &UnixStream) -> Option<()> {
        let mut is_welcome = true;
        loop {
            let mut frame = read_frame(server)?.to_wire();
            let plan = &mut *self.plan.lock().unwrap();
            if std::mem::take(&mut is_welcome) && plan.is_released_server {
                frame[4] = 1;
            }
            let wall_ms = u64::from_wire(&frame[12..20]).unwrap() - plan.clock_error_ms;
            frame[12..20].copy_from_slice(&wall_ms.to_wire());
            match plan.on_reply.take_if(|(id, _)| frame[4..12] == id.to_le_bytes()) {
                None => client.write_all(&frame).ok()?,
                Some((_, Fault::HoldReply)) => plan.held = Some((client.try_clone().unwrap(), frame)),
                Some((_, Fault::Damage(at))) => {
                    frame[at] ^= 0xff;
                    client.write_all(&frame).ok()?;
                    return None;
                }
                Some((_, Fault::LoseReplyAndOwner)) => {
                    plan.owner = None;
                    plan.owner = Some(self.direct());
                    return None;
                }
                Some(_) => return None,
            }
        }
    }
}

pub fn until(mut condition: impl FnMut() -> bool) {
    let holds = (0..30_000).any(|_| condition() || (thread::sleep(std::time::Duration::from_millis(1)), false).1);
    assert!(holds, "the condition never held");
}
