use super::*;
use crate::api::connection::counted_stream::{WRITE_BUFFER_BYTES, YIELD_BYTES};
use std::io::{Read as _, Write as _};
use std::net::TcpStream as Socket;
use tokio::io::{AsyncRead as _, ReadBuf};

/// Responds with its thread's number, after the delay in milliseconds that the path gives.
#[derive(Clone)]
struct Echo(usize);

impl RequestHandler for Echo {
    type Body = tonic::body::Body;
    type Future = Pin<Box<dyn Future<Output = http::Response<Self::Body>> + Send>>;

    fn answer<B>(&self, request: http::Request<B>, _: &ConnectionInfo) -> Self::Future
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + 'static,
    {
        let wait: u64 = request.uri().path()[1..].parse().unwrap_or(0);
        let text = format!("thread {}", self.0);
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(wait)).await;
            http::Response::new(tonic::body::Body::new(text))
        })
    }
}

fn clock() -> Arc<dyn Clock> {
    Arc::new(TokioClock::start())
}

fn at(address: &str) -> [Endpoint; 1] {
    let url = Url::parse(&format!("http://{address}")).expect("a URL");
    [Endpoint { url, serves: Serves::Everything, keyspace: None }]
}

fn start(threads: usize) -> (Server, Arc<[Arc<Counters>]>) {
    let shards = Counters::shards(threads);
    let made = std::cell::Cell::new(0);
    let make = |_: Arc<Counters>| {
        made.set(made.get() + 1);
        Echo(made.get() - 1)
    };
    let options = ServerOptions::default();
    let ports = open(&at("127.0.0.1:0"), &options).expect("a free port to listen");
    let server = Server::start(ports, None, &options, &shards, make).expect("threads");
    (server, shards)
}

fn ask(socket: &mut Socket, path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n");
    socket.write_all(request.as_bytes()).expect("the server reads");
    let mut text = String::new();
    let mut chunk = [0; 1024];
    while !text.contains("thread") {
        let read = socket.read(&mut chunk).expect("the server answers");
        if read == 0 {
            break;
        }
        text.push_str(&String::from_utf8_lossy(&chunk[..read]));
    }
    text.lines().last().unwrap_or_default().to_string()
}

#[test]
fn connections_are_spread_and_stay_on_their_thread() {
    let (server, shards) = start(2);
    let mut sockets: Vec<Socket> = (0..4)
        .map(|_| {
            let mut socket = Socket::connect(server.addresses()[0]).expect("it listens");
            // Wait for a response, which proves that this connection has been assigned to a thread
            // before the next one is opened.
            ask(&mut socket, "/0");
            socket
        })
        .collect();
    let mut threads: Vec<String> = sockets.iter_mut().map(|s| ask(s, "/0")).collect();
    let again: Vec<String> = sockets.iter_mut().map(|s| ask(s, "/0")).collect();
    assert_eq!(threads, again);
    threads.sort();
    assert_eq!(threads, ["thread 0", "thread 0", "thread 1", "thread 1"]);
    for shard in shards.iter() {
        assert!(shard.bytes_received.load(Ordering::Relaxed) > 0);
        assert!(shard.bytes_sent.load(Ordering::Relaxed) > 0);
    }
}

#[test]
fn a_stop_lets_requests_finish_but_not_for_ever() {
    let (server, shards) = start(2);
    let address = server.addresses()[0];
    let mut quick = Socket::connect(address).expect("it listens");
    let mut slow = Socket::connect(address).expect("it listens");
    let [soon, late] = ["/100", "/60000"].map(|p| format!("GET {p} HTTP/1.1\r\nHost: x\r\n\r\n"));
    quick.write_all(soon.as_bytes()).expect("it reads");
    slow.write_all(late.as_bytes()).expect("it reads");
    // Wait until the server has read both requests, so that both are in flight.
    let read = || shards.iter().map(|s| s.bytes_received.load(Ordering::Relaxed)).sum::<u64>();
    while read() < (soon.len() + late.len()) as u64 {
        std::thread::yield_now();
    }
    let begun = std::time::Instant::now();
    drop(server);
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
    let mut text = String::new();
    quick.read_to_string(&mut text).expect("answered, then closed");
    assert!(text.contains("thread"), "{text}");
    let mut nothing = String::new();
    let _ = slow.read_to_string(&mut nothing);
    assert!(!nothing.contains("thread"), "{nothing}");
    assert!(Socket::connect(address).is_err(), "the port is closed");
}

#[test]
fn a_port_in_use_is_named() {
    let (server, _) = start(1);
    let address = server.addresses()[0].to_string();
    let error =
        open(&at(&address), &ServerOptions::default()).expect_err("the port is taken").to_string();
    assert!(error.contains(&address) && error.contains("in use"), "{error}");
}

/// Returns the server's end of a connection, its counters, and the client's end.
async fn connection() -> (CountedStream, Arc<Counters>, Socket) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let place = SocketAddress::Tcp(listener.local_addr().expect("it has one").to_string());
    let socket = sockets::dial(&place).await.expect("somebody listens");
    let (client, _) = listener.accept().expect("it was dialed");
    let stream = Stream::Plain(quorate_engine::tls::stream::Peekable::new(socket));
    let counters = Counters::shards(1)[0].clone();
    (CountedStream::new(stream, counters.clone()), counters, client)
}

#[tokio::test]
async fn short_writes_are_coalesced_and_none_is_lost() {
    use tokio::io::AsyncWriteExt as _;
    let (mut counted, counters, mut client) = connection().await;
    for chunk in [[1; 9], [2; 9]] {
        counted.write_all(&chunk).await.expect("it is open");
    }
    let sent = || counters.bytes_sent.load(Ordering::Relaxed);
    assert_eq!(sent(), 0, "they wait for more");
    counted.flush().await.expect("it is open");
    assert_eq!(sent(), 18);

    // Write far more than the kernel buffers for a slow reader, in chunks of many sizes.
    let all: Vec<u8> = (0..8_u32 << 20).map(|n| (n % 251) as u8).collect();
    let expected = [&[1; 9][..], &[2; 9], &all].concat();
    let reader = std::thread::spawn(move || {
        let mut read = Vec::new();
        client.read_to_end(&mut read).expect("it is open");
        read
    });
    let mut rest = &all[..];
    for len in (1..3 * WRITE_BUFFER_BYTES).step_by(7).cycle() {
        let (chunk, after) = rest.split_at(len.min(rest.len()));
        counted.write_all(chunk).await.expect("it is open");
        rest = after;
        if rest.is_empty() {
            break;
        }
    }
    counted.shutdown().await.expect("it is open");
    assert!(reader.join().expect("it reads") == expected, "what was written is not what came");
    assert_eq!(sent(), expected.len() as u64);
}

#[tokio::test]
async fn a_busy_connection_yields() {
    const PART_BYTES: usize = 1000;
    let (mut counted, _, mut speaker) = connection().await;
    speaker.write_all(&[7; 3 * YIELD_BYTES]).expect("the kernel has room for it");
    for _ in 0..2 {
        // Read until the connection yields, although more data is available.
        let read = std::future::poll_fn(|cx| {
            let (mut bytes, mut all) = ([0; PART_BYTES], 0);
            loop {
                let mut part = ReadBuf::new(&mut bytes);
                match Pin::new(&mut counted).poll_read(cx, &mut part) {
                    Poll::Ready(done) => done.expect("it is open"),
                    Poll::Pending if all == 0 => return Poll::Pending,
                    Poll::Pending => return Poll::Ready(all),
                }
                all += part.filled().len();
            }
        });
        let read = read.await;
        assert!((YIELD_BYTES..YIELD_BYTES + PART_BYTES).contains(&read), "{read} bytes in a turn");
    }
}

/// A fake timer that is stopped at the given elapsed time. A sleep up to that long finishes at
/// once, and a longer sleep never finishes.
struct Elapsed(Duration);

/// A sleep that either has finished already or never finishes.
struct Sleep {
    is_finished: bool,
}

impl hyper::rt::Timer for Elapsed {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Sleep { is_finished: duration <= self.0 })
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        self.sleep(deadline.saturating_duration_since(self.now()))
    }
}

impl hyper::rt::Sleep for Sleep {}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        if self.is_finished { Poll::Ready(()) } else { Poll::Pending }
    }
}

#[tokio::test]
async fn an_idle_http1_connection_stays_open_for_minutes_but_not_for_an_hour() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    for (minutes, expected) in [(20, 2), (60, 1)] {
        let mut builder = builder(&ServerOptions::default(), RunQueue::default(), &clock());
        builder.http1().timer(Elapsed(Duration::from_secs(60 * minutes)));
        let service =
            hyper::service::service_fn(async |_| http::Response::builder().body(String::new()));
        let (mut client, server) = tokio::io::duplex(1024);
        let serve = builder.serve_connection(TokioIo::new(server), service);
        let ask_twice = async move {
            let mut responses = 0;
            while responses < 2
                && client.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.is_ok()
                && client.read(&mut [0; 1024]).await.is_ok_and(|length| length > 0)
            {
                responses += 1;
                // Let the server see the connection as idle before the next request.
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            responses
        };
        // The client is polled first, so that its first request is waiting when the server starts.
        let (responses, _) = futures_util::future::join(ask_twice, serve).await;
        assert_eq!(responses, expected, "idle for {minutes} minutes");
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The start of an HTTP/2 connection, with empty SETTINGS.
fn preface() -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[])].concat()
}

/// A HEADERS frame for `GET /`.
fn get(stream: u32) -> Vec<u8> {
    frame(1, 5, stream, b"\x82\x86\x84\x01\x01x")
}

/// A request, followed by a DATA frame for each of `count` earlier streams, which are closed.
fn late_data(count: u32) -> Vec<u8> {
    let late = (0..count).flat_map(|n| frame(0, 0, 2 * n + 1, b"x"));
    get(2 * count + 1).into_iter().chain(late).collect()
}

#[test]
fn late_frames_and_cancelled_requests_do_not_close_the_connection() {
    const LAST: u32 = 99_999;
    let cancelled = |n: u32| [get(2 * n + 1), frame(3, 0, 2 * n + 1, &[0, 0, 0, 8])].concat();
    let (server, _) = start(1);
    for frames in [late_data(2_000), (0..2_000).flat_map(cancelled).collect()] {
        let mut socket = Socket::connect(server.addresses()[0]).expect("it listens");
        socket.write_all(&[preface(), frames, get(LAST)].concat()).expect("it reads");
        let mut head = [0; 9];
        while head[3] != 1 || head[5..] != LAST.to_be_bytes() {
            socket.read_exact(&mut head).expect("the connection is open");
            let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
            socket.read_exact(&mut payload).expect("a whole frame");
            assert_ne!(head[3], 7, "GOAWAY: {}", String::from_utf8_lossy(&payload));
        }
    }
}

#[tokio::test]
async fn a_client_that_reads_no_resets_is_not_read_until_it_does() {
    use tokio::io::AsyncWriteExt as _;
    let (client, server) = tokio::io::duplex(1024);
    tokio::spawn(async move {
        let unread = UnreadBodies::new(&Arc::default(), &Counters::shards(1)[0]);
        let io =
            ReadThrottle::new(AuthorityRewriter::new(server, Arc::default()), 100, unread.clone());
        let lines = LineJoiner::new(Arc::new(LineBudget::new(0, clock())));
        let connection = Arc::new((ConnectionInfo::default(), Arc::default(), lines, unread));
        let service = HyperService { answer: Echo(0), connection };
        let queue = RunQueue::default();
        let builder = builder(&ServerOptions::default(), queue.clone(), &clock());
        let service = TowerToHyperService::new(service);
        let connection =
            async move { drop(builder.serve_connection(TokioIo::new(io), service).await) };
        queue.run(Box::pin(connection), &Semaphore::new(1), &*clock()).await;
    });
    let (mut replies, mut requests) = tokio::io::split(client);
    let frames = [preface(), late_data(5_000)].concat();
    let sending = tokio::spawn(async move { requests.write_all(&frames).await });
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
    }
    assert!(!sending.is_finished(), "the server has queued a reset for every frame");
    tokio::spawn(async move { tokio::io::copy(&mut replies, &mut tokio::io::sink()).await });
    let sent = tokio::time::timeout(Duration::from_secs(30), sending).await;
    sent.expect("reading resumes").expect("no panic").expect("the connection is open");
}

/// Reads each body only once the semaphore is closed, and responds with whether that succeeded.
#[derive(Clone)]
struct LateReader(Arc<Semaphore>);

impl RequestHandler for LateReader {
    type Body = tonic::body::Body;
    type Future = <Echo as RequestHandler>::Future;

    fn answer<B>(&self, request: http::Request<B>, _: &ConnectionInfo) -> Self::Future
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + 'static,
    {
        let gate = self.0.clone();
        Box::pin(async move {
            let _ = gate.acquire().await;
            let mut body = pin!(request.into_body());
            let first = std::future::poll_fn(|cx| body.as_mut().poll_frame(cx)).await;
            let status = if matches!(first, Some(Ok(_))) { 200 } else { 429 };
            http::Response::builder().status(status).body(Default::default()).unwrap()
        })
    }
}

#[tokio::test]
async fn unread_request_bodies_are_limited_and_modest_connections_keep_theirs() {
    let (shards, options) = (Counters::shards(1), ServerOptions::default());
    shards[0].limit_buffers(8 << 20);
    let handler = LateReader(Arc::new(Semaphore::new(0)));
    let ports = open(&at("127.0.0.1:0"), &options).unwrap();
    let server = Server::start(ports, None, &options, &shards, |_| handler.clone()).unwrap();
    let (mut responses, mut uploads) = (Vec::new(), Vec::new());
    for requests in [1, 24] {
        let socket = tokio::net::TcpStream::connect(server.addresses()[0]).await.unwrap();
        let (client, connection) = h2::client::handshake(socket).await.unwrap();
        tokio::spawn(connection);
        for _ in 0..requests {
            let head = http::Request::post("http://x/").body(()).unwrap();
            let (response, mut upload) =
                client.clone().ready().await.unwrap().send_request(head, false).unwrap();
            upload.send_data(vec![0; 1 << 20].into(), false).unwrap();
            responses.push(response);
            uploads.push(upload);
        }
    }
    while shards[0].bytes_received.load(Ordering::Relaxed) < 25 << 20 {
        tokio::task::yield_now().await;
    }
    handler.0.close();
    let mut kept = Vec::new();
    for response in responses {
        kept.push(response.await.unwrap().status() == 200);
    }
    assert!(kept[0] && kept.iter().filter(|is_kept| **is_kept).count() <= 9, "{kept:?}");
}
