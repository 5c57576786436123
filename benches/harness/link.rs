//! A link with a delay, as between two racks: it relays TCP, and holds all bytes back without limiting their rate.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use super::Outcome;

/// A port that leads to a server until the benchmark ends.
pub struct Link {
    pub address: String,
}

/// Bytes on their way.
struct Packet {
    due: Instant,
    buffer: Vec<u8>,
    length: usize,
}

impl Link {
    pub fn to(server: &str, round_trip: Duration) -> Outcome<Link> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?.to_string();
        let server = server.to_owned();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // The client sees its connection end.
                let _ = connect(client, &server, round_trip / 2);
            }
        });
        Ok(Link { address })
    }
}

fn connect(client: TcpStream, server: &str, delay: Duration) -> io::Result<()> {
    let server = TcpStream::connect(server)?;
    relay(client.try_clone()?, server.try_clone()?, delay)?;
    relay(server, client, delay)
}

fn relay(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (send, packets) = mpsc::sync_channel(PACKETS_MAX);
    let (give_back, spare) = mpsc::channel();
    thread::spawn(move || {
        loop {
            let mut buffer = spare.try_recv().unwrap_or_else(|_| vec![0; PACKET_BYTES]);
            let Ok(length @ 1..) = from.read(&mut buffer) else { return };
            if send.send(Packet { due: Instant::now() + delay, buffer, length }).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        for Packet { due, buffer, length } in packets {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&buffer[..length]).is_err() {
                break;
            }
            let _ = give_back.send(buffer);
        }
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

const PACKET_BYTES: usize = 256 << 10;
const PACKETS_MAX: usize = 256;
