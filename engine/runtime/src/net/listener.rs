//! A listener that accepts connections on one thread.
//!
//! Guards: a connection accepted for a dropped future is returned by the next call.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use socket2::Socket;

use super::bound::{BoundSocket, SocketFile};
use super::local_mutex::LocalMutex;
use super::stream::Stream;
use super::{Address, TcpOptions};
use crate::uring::{NetOp, Op, OpHandle, Reactor};

pub struct Listener {
    reactor: Reactor,
    socket: Arc<Socket>,
    address: Address,
    tcp: Option<TcpOptions>,
    accept_lock: LocalMutex,
    /// The accept in flight, which an earlier call may have started.
    in_flight: RefCell<Option<OpHandle>>,
    _file: Option<Arc<SocketFile>>,
}

impl Listener {
    pub(super) fn new(reactor: Reactor, bound: BoundSocket) -> Listener {
        reactor.register_socket(&bound.socket, true);
        Listener {
            reactor,
            socket: Arc::new(bound.socket),
            address: bound.address,
            tcp: bound.tcp,
            accept_lock: LocalMutex::default(),
            in_flight: RefCell::new(None),
            _file: bound.file,
        }
    }

    pub fn local_address(&self) -> &Address {
        &self.address
    }

    /// Accepts the next connection, skipping those that the peer has already reset. An error
    /// usually means that descriptors or memory ran out (EMFILE, ENFILE, ENOMEM): wait briefly and
    /// retry. After `close`, the error is EINVAL.
    pub async fn accept(&self) -> io::Result<Stream> {
        use io::ErrorKind::{ConnectionAborted, ConnectionReset, NotConnected};
        loop {
            match self.accept_any().await {
                Err(error) if matches!(error.kind(), NotConnected | ConnectionAborted | ConnectionReset) => {}
                accepted => return accepted,
            }
        }
    }

    async fn accept_any(&self) -> io::Result<Stream> {
        let _guard = self.accept_lock.lock().await;
        let op = poll_fn(|context| {
            let mut in_flight = self.in_flight.borrow_mut();
            let handle = in_flight.get_or_insert_with(|| self.reactor.start(Op::Net(NetOp::accept(&self.socket))));
            Pin::new(handle).poll(context)
        })
        .await;
        self.in_flight.take();
        let Op::Net(op) = op else { unreachable!("an operation keeps its kind") };
        let socket = Socket::from(op.into_accepted()?);
        if let Some(options) = &self.tcp {
            options.apply(&socket)?;
        }
        Stream::new(self.reactor.clone(), socket)
    }

    /// Stops accepting. Pending calls fail with an error.
    pub fn close(&self) {
        // On a listening socket this wakes pending accepts. It fails only if the socket is already
        // closed.
        let _ = self.socket.shutdown(std::net::Shutdown::Both);
    }
}
