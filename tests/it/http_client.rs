//! A plain HTTP/1.1 client for the tests. It sends one request per connection, and can read
//! streamed responses line by line.

use serde_json::Value;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

/// A response with its complete body.
pub struct Response {
    pub status: u16,
    headers: Vec<(String, String)>,
    pub body: String,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
    }
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e}: {:?}", self.body))
    }
}

pub struct HttpClient {
    pub address: String,
    /// Extra headers that are sent with every request.
    pub headers: Vec<(&'static str, String)>,
}

impl HttpClient {
    pub fn new(address: &str) -> HttpClient {
        HttpClient { address: address.to_string(), headers: Vec::new() }
    }
    pub fn with(&self, name: &'static str, value: &str) -> HttpClient {
        let mut headers = self.headers.clone();
        headers.push((name, value.to_string()));
        HttpClient { address: self.address.clone(), headers }
    }

    /// Sends a request, and reads the response's status line and headers.
    pub fn open(&self, method: &str, path: &str, body: &str) -> Stream {
        let mut socket = TcpStream::connect(&self.address).expect("the server accepts");
        socket.set_read_timeout(Some(crate::harness::WAIT_TIMEOUT)).expect("a timeout");
        let mut head = format!("{method} {path} HTTP/1.1\r\nHost: {}\r\n", self.address);
        for (name, value) in &self.headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        head.push_str(&format!("Connection: close\r\nContent-Length: {}\r\n\r\n", body.len()));
        socket.write_all(head.as_bytes()).expect("sent");
        // Ignore a write error: the server may reject the request after its headers, without
        // reading the body.
        let _ = socket.write_all(body.as_bytes());
        let mut reader = BufReader::new(socket);
        let mut line = || {
            let mut line = String::new();
            reader.read_line(&mut line).expect("a line of the head");
            line.trim_end().to_string()
        };
        let status = line().split(' ').nth(1).and_then(|s| s.parse().ok()).expect("a status");
        let mut headers = Vec::new();
        loop {
            let line = line();
            let Some((name, value)) = line.split_once(':') else { break };
            headers.push((name.to_ascii_lowercase(), value.trim_start().to_string()));
        }
        let chunked = headers.iter().any(|(n, v)| n == "transfer-encoding" && v == "chunked");
        let length = headers.iter().find(|(n, _)| n == "content-length");
        let length = length.map_or(u64::MAX, |(_, length)| length.parse().expect("a length"));
        Stream { status, headers, reader, chunked, length, waiting: Vec::new() }
    }

    pub fn request(&self, method: &str, path: &str, body: &str) -> Response {
        self.open(method, path, body).whole()
    }
    pub fn get(&self, path: &str) -> (u16, String) {
        let answer = self.request("GET", path, "");
        (answer.status, answer.body)
    }
    pub fn post(&self, path: &str, body: &str) -> (u16, String) {
        let answer = self.request("POST", path, body);
        (answer.status, answer.body)
    }
    /// Sends a POST, and asserts that the response has exactly this status and body.
    #[track_caller]
    pub fn assert_response(&self, path: &str, body: &str, status: u16, text: &str) {
        assert_eq!(self.post(path, body), (status, text.to_string()), "{path} {body}");
    }
    /// Sends a POST, asserts that it succeeds, and returns the JSON body.
    pub fn ok(&self, path: &str, body: &str) -> Value {
        let answer = self.request("POST", path, body);
        assert_eq!(answer.status, 200, "{path} {body}: {}", answer.body);
        answer.json()
    }
}

/// A response whose body has not been read yet. Dropping it closes the connection.
pub struct Stream {
    pub status: u16,
    headers: Vec<(String, String)>,
    reader: BufReader<TcpStream>,
    chunked: bool,
    /// Number of bytes left to read if the body is not chunked. The client cannot simply read until
    /// EOF, because not every server closes the connection after the body.
    length: u64,
    waiting: Vec<u8>,
}

impl Stream {
    /// Reads the next chunk of the body, which is empty at the end.
    pub fn chunk(&mut self) -> Vec<u8> {
        let mut chunk = Vec::new();
        if !self.chunked {
            self.reader.by_ref().take(self.length).read_to_end(&mut chunk).expect("the body");
            self.length = 0;
            return chunk;
        }
        let mut size = String::new();
        self.reader.read_line(&mut size).expect("a chunk's size");
        let size = usize::from_str_radix(size.trim_end(), 16).expect("a chunk's size");
        chunk.resize(size + 2, 0);
        self.reader.read_exact(&mut chunk).expect("a chunk");
        chunk.truncate(size);
        chunk
    }
    /// Reads the next line of the body as JSON, or returns `None` at the end.
    pub fn line(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.waiting.iter().position(|&byte| byte == b'\n') {
                let line: Vec<u8> = self.waiting.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).expect("JSON"));
            }
            let chunk = self.chunk();
            if chunk.is_empty() {
                assert!(self.waiting.is_empty(), "an unfinished line");
                return None;
            }
            self.waiting.extend(chunk);
        }
    }
    pub fn whole(mut self) -> Response {
        let mut body = std::mem::take(&mut self.waiting);
        loop {
            let chunk = self.chunk();
            if chunk.is_empty() {
                break;
            }
            body.extend(chunk);
        }
        let body = String::from_utf8(body).expect("text");
        Response { status: self.status, headers: self.headers, body }
    }
}

/// Encodes `bytes` in base64, as the gateway does.
pub fn b64(bytes: &str) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::new();
    for three in bytes.as_bytes().chunks(3) {
        let mut word = [0; 4];
        word[1..=three.len()].copy_from_slice(three);
        let word = u32::from_be_bytes(word);
        for at in 0..4 {
            let digit = DIGITS[(word >> (18 - 6 * at)) as usize & 63];
            text.push(if at <= three.len() { char::from(digit) } else { '=' });
        }
    }
    text
}
