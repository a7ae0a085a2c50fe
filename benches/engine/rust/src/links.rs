//! One TCP connection to each peer. A frame is its length, its CRC-32 and any number of messages.

use crate::Result;
use crate::clients::Arguments;
use bytes::{Bytes, BytesMut};
use std::io::{BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

const HEADER_BYTES: usize = 8;
const READ_BUFFER_BYTES: usize = 256 << 10;
const CONNECT_LIMIT: Duration = Duration::from_secs(30);

/// The outgoing connections, by the peer's index.
pub struct Links(Vec<Option<Link>>);

struct Link {
    stream: TcpStream,
    frame: Vec<u8>,
}

impl Links {
    /// Connects to both peers. A thread for each of them passes its frames to `on_frame`.
    pub fn open(
        arguments: &Arguments,
        on_frame: impl Fn(Bytes) + Clone + Send + 'static,
    ) -> Result<Links> {
        let listener = TcpListener::bind(&arguments.addresses[arguments.index])?;

        let mut links = Vec::new();
        for (index, address) in arguments.addresses.iter().enumerate() {
            let stream = (index != arguments.index).then(|| connect(address)).transpose()?;
            links.push(stream.map(|stream| Link { stream, frame: vec![0; HEADER_BYTES] }));
        }

        for stream in listener.incoming().take(links.len() - 1) {
            let (stream, on_frame) = (stream?, on_frame.clone());
            std::thread::spawn(move || read_frames(stream, on_frame));
        }
        Ok(Links(links))
    }

    /// Returns the next frame for a peer, to append messages to.
    pub fn frame(&mut self, to: usize) -> &mut Vec<u8> {
        &mut self.0[to].as_mut().expect("a member sends nothing to itself").frame
    }

    /// Sends each frame that has messages, in one write.
    pub fn flush(&mut self) {
        let filled = self.0.iter_mut().flatten().filter(|link| link.frame.len() > HEADER_BYTES);
        for Link { stream, frame } in filled {
            let (header, messages) = frame.split_at_mut(HEADER_BYTES);
            header[..4].copy_from_slice(&(messages.len() as u32).to_le_bytes());
            header[4..].copy_from_slice(&crc32fast::hash(messages).to_le_bytes());

            // The driver notices if a peer has gone.
            let _ = stream.write_all(frame);
            frame.truncate(HEADER_BYTES);
        }
    }
}

fn connect(address: &str) -> std::io::Result<TcpStream> {
    let deadline = Instant::now() + CONNECT_LIMIT;
    loop {
        match TcpStream::connect(address) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(20)),
            stream => return stream.and_then(|it| it.set_nodelay(true).map(|()| it)),
        }
    }
}

fn read_frames(stream: TcpStream, on_frame: impl Fn(Bytes)) -> std::io::Result<()> {
    let mut stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
    loop {
        let (mut length, mut checksum) = ([0; 4], [0; 4]);
        stream.read_exact(&mut length)?;
        stream.read_exact(&mut checksum)?;

        let mut messages = BytesMut::zeroed(u32::from_le_bytes(length) as usize);
        stream.read_exact(&mut messages)?;
        assert_eq!(crc32fast::hash(&messages), u32::from_le_bytes(checksum), "a frame is damaged");
        on_frame(messages.freeze());
    }
}
