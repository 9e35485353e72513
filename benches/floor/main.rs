//! The lower bound for a durable put with three replicas: one local write and one on either of two
//! peers, with no other work.
//!
//! `floor PORT FILE [OTHER_PORT ...]` listens on loopback. It stores each piece of input as one
//! block and forwards it to the peers. It replies `+OK` once its own write and one peer's are
//! durable. A connection has one request in flight. `benches/server/cluster.py` measures it.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use corering_engine::runtime::{AlignedBuf, BLOCK};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::OFlags;

const BLOCKS: u64 = 4096;
/// Requests between nodes have this fixed length, so that they need no other framing.
const FRAME: usize = 256;
const OK: &[u8] = b"+OK\r\n";

/// A fully preallocated file that is overwritten circularly.
struct RingFile {
    file: File,
    block: AlignedBuf,
    written: u64,
}

impl RingFile {
    fn create(path: &str) -> io::Result<RingFile> {
        let flags = (OFlags::DIRECT | OFlags::DSYNC).bits().cast_signed();
        let file = OpenOptions::new().write(true).create_new(true).custom_flags(flags).open(path)?;
        file.write_all_at(&AlignedBuf::zeroed(BLOCKS as usize * BLOCK), 0)?;
        Ok(RingFile { file, block: AlignedBuf::zeroed(BLOCK), written: 0 })
    }

    fn store(&mut self, frame: &[u8]) -> io::Result<()> {
        self.block[..frame.len()].copy_from_slice(frame);
        self.written += 1;
        self.file.write_all_at(&self.block, self.written % BLOCKS * BLOCK as u64)
    }
}

/// A peer, and the number of reply bytes outstanding from it.
struct Peer(TcpStream, usize);

/// Waits until one peer has replied to all requests.
fn await_one(peers: &mut [Peer]) -> io::Result<()> {
    while peers.iter().all(|peer| peer.1 > 0) {
        let mut poll_fds: Vec<PollFd<'_>> = peers.iter().map(|peer| PollFd::new(&peer.0, PollFlags::IN)).collect();
        poll(&mut poll_fds, None)?;
        let ready: Vec<bool> = poll_fds.iter().map(|one| !one.revents().is_empty()).collect();
        for (peer, _) in peers.iter_mut().zip(ready).filter(|(_, is_ready)| *is_ready) {
            peer.1 -= Some(peer.0.read(&mut [0; 4096])?).filter(|len| *len > 0).ok_or(io::ErrorKind::UnexpectedEof)?;
        }
    }
    Ok(())
}

fn serve(mut client: TcpStream, ring: &mut RingFile, peers: &mut [Peer]) -> io::Result<()> {
    client.set_nodelay(true)?;
    let mut frame = [0; FRAME];
    loop {
        if peers.is_empty() {
            client.read_exact(&mut frame)?;
            ring.store(&frame)?;
        } else {
            if client.read(&mut frame)? == 0 {
                return Ok(());
            }
            for peer in peers.iter_mut() {
                peer.0.write_all(&frame)?;
                peer.1 += OK.len();
            }
            ring.store(&frame)?;
            await_one(peers)?;
        }
        client.write_all(OK)?;
    }
}

fn main() -> io::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [port, path, peers @ ..] = &args[..] else {
        return Err(io::Error::other("usage: floor PORT FILE [OTHER_PORT ...]"));
    };
    let mut ring = RingFile::create(path)?;
    let connect = |port: &String| {
        let stream = TcpStream::connect(format!("127.0.0.1:{port}"))?;
        stream.set_nodelay(true).map(|()| Peer(stream, 0))
    };
    let mut peers: Vec<Peer> = peers.iter().map(connect).collect::<io::Result<_>>()?;
    for client in TcpListener::bind(format!("127.0.0.1:{port}"))?.incoming() {
        // Clients disconnect without notice.
        let _ = serve(client?, &mut ring, &mut peers);
    }
    Ok(())
}
