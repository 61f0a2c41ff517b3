//! The listening sockets, and their transfer to another process.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;

use anyhow::{Context, ensure};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg, sockopt,
};
use tokio::io::Interest;
use tokio::net::{TcpSocket, UnixStream};

use crate::GatewayConfig;
use crate::limit::{MINUTE, SECOND};

const BACKLOG: u32 = 4096;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(2));

/// A gateway's listening sockets. They do not block.
#[non_exhaustive]
pub struct Sockets {
    /// For Postgres clients.
    pub clients: TcpListener,
    /// For the admin service.
    pub admin: TcpListener,
}

impl Sockets {
    /// Binds both ports.
    ///
    /// # Errors
    /// One is unusable.
    pub fn bind(config: &GatewayConfig) -> anyhow::Result<Sockets> {
        Ok(Sockets {
            clients: listen_for_clients(config)?,
            admin: listen(config.admin_listen)
                .with_context(|| format!("the admin service cannot listen on {}", config.admin_listen))?,
        })
    }

    pub(crate) fn try_clone(&self) -> io::Result<Sockets> {
        Ok(Sockets {
            clients: self.clients.try_clone()?,
            admin: self.admin.try_clone()?,
        })
    }

    pub(crate) fn check(&self, config: &GatewayConfig) -> anyhow::Result<()> {
        for (key, wanted, socket) in [
            ("listen", config.listen, &self.clients),
            ("admin_listen", config.admin_listen, &self.admin),
        ] {
            let bound = socket.local_addr()?;
            ensure!(
                wanted.ip() == bound.ip() && [0, bound.port()].contains(&wanted.port()),
                "a reload cannot change `{key}` from {bound} to {wanted}; restart the gateway"
            );
        }
        Ok(())
    }

    pub(crate) async fn send(&self, stream: &UnixStream) -> io::Result<()> {
        let send = || {
            let descriptors = [self.clients.as_fd(), self.admin.as_fd()];
            let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
            let mut control = SendAncillaryBuffer::new(&mut space);
            assert!(control.push(SendAncillaryMessage::ScmRights(&descriptors)));
            sendmsg(stream, &[IoSlice::new(b"\n")], &mut control, SendFlags::NOSIGNAL)?;
            Ok(())
        };
        stream.async_io(Interest::WRITABLE, send).await
    }

    pub(crate) async fn receive(stream: &UnixStream) -> io::Result<Option<Sockets>> {
        let receive = || {
            let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            recvmsg(
                stream,
                &mut [IoSliceMut::new(&mut [0])],
                &mut control,
                RecvFlags::CMSG_CLOEXEC,
            )?;
            let Some(RecvAncillaryMessage::ScmRights(descriptors)) = control.drain().next() else {
                return Ok(None);
            };
            let mut sockets = descriptors.map(TcpListener::from);
            Ok(sockets
                .next()
                .zip(sockets.next())
                .map(|(clients, admin)| Sockets { clients, admin }))
        };
        stream.async_io(Interest::READABLE, receive).await
    }
}

pub fn listen_for_clients(config: &GatewayConfig) -> anyhow::Result<TcpListener> {
    listen(config.listen).with_context(|| format!("the gateway cannot listen on {}", config.listen))
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    socket.set_reuseaddr(true)?;
    // Accepted sockets inherit these. A client that vanished is noticed after two minutes, and releases its locks.
    socket.set_nodelay(true)?;
    socket.set_keepalive(true)?;
    sockopt::set_tcp_keepidle(&socket, MINUTE)?;
    sockopt::set_tcp_keepintvl(&socket, 10 * SECOND)?;
    sockopt::set_tcp_keepcnt(&socket, 6)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)?.into_std()
}
