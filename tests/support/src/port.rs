//! Reserves ports for servers that cannot report which port they bound, and for tests that need a
//! port on which nothing listens.

use std::{
    net::{Ipv4Addr, TcpStream, UdpSocket},
    ops::Range,
};

use parking_lot::Mutex;

/// The range of ports to reserve. The range is below the kernel's ephemeral ports, so that no
/// outgoing connection or listener on port 0 takes a port before its server binds it.
const PORTS: Range<u16> = 12_000..20_000;

/// Reserves a TCP port on 127.0.0.1 that no other test will get while this process runs.
///
/// # Panics
/// Panics if all ports in the range are taken.
pub fn free_port() -> u16 {
    // Binding a UDP socket to the same port number reserves the port, even against other test
    // processes.
    static RESERVED: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    let reserve = |port: u16| {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
        // Check the port by connecting instead of listening. A child process that another thread is
        // spawning could inherit a listener and keep it open.
        let is_free = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err();
        is_free.then_some((port, socket))
    };
    let (port, socket) = PORTS.into_iter().find_map(reserve).expect("a free port");
    let mut reserved = RESERVED.lock();
    reserved.push(socket);
    port
}
