//! Tries certificates and keys against a server or a command-line tool, either Quorate's or etcd's.

use super::chains::{Chain, Issued};
use super::files::Files;
use super::{Key, Signing, Spec, pem};
use crate::harness::{
    Cluster, CommandOutput, Member, TempDir, WAIT_TIMEOUT, channel, free_port, quorate, runtime,
};
use quorate::api::proto::authpb::Permission;
use quorate::api::proto::etcdserverpb::{self as pb, auth_client::AuthClient, kv_client::KvClient};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, Signer, SigningKey, SingleCertAndKey};
use rustls::{DigitallySignedStruct, Error, SignatureAlgorithm, SignatureScheme};
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// One member with a plain client port and a TLS port.
pub struct Server {
    pub member: Member,
    /// `host:port` of the TLS port.
    pub secure: String,
    /// Prefix of the TLS flags' names: `peer-` if the TLS port is the peer port, and otherwise
    /// empty.
    prefix: &'static str,
    pub dir: TempDir,
}

impl Server {
    /// A member without TLS.
    pub fn plain(binary: &Path) -> Server {
        let flags = [
            "--unsafe-no-fsync",
            "--bcrypt-cost=4",
            "--heartbeat-interval=20",
            "--election-timeout=200",
        ];
        let Cluster { mut members, dir } = Cluster::prepare("pki", 1, &flags);
        let mut member = members.remove(0);
        member.binary = binary.to_path_buf();
        Server { member, secure: String::new(), prefix: "", dir }
    }

    /// Configures a member with a valid certificate. TLS is on a client port if `prefix` is empty,
    /// and on the peer port if `prefix` is `peer-`.
    pub fn with_tls(binary: &Path, prefix: &'static str) -> Server {
        let mut server = Server { prefix, ..Server::plain(binary) };
        let member = &mut server.member;
        if prefix.is_empty() {
            server.secure = format!("127.0.0.1:{}", free_port());
            let both = format!("http://{},https://{}", member.client(), server.secure);
            member.set_flag("--listen-client-urls", &both);
        } else {
            server.secure = format!("127.0.0.1:{}", member.peer_port);
            member.set_flag("--initial-cluster", &format!("m1=https://{}", server.secure));
            member.set_peer_url(&format!("https://{}", server.secure));
        }
        let own = Spec::leaf("server");
        server.set_file("cert-file", pem("CERTIFICATE", &own.signed_by(&Spec::ca("root"))));
        server.set_file("key-file", own.key.pem());
        server
    }

    /// Atomically replaces a file in the member's directory, and returns its path.
    pub fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> String {
        let (write_scratch_file, path) =
            (self.dir.path().join("draft"), self.dir.path().join(name));
        std::fs::write(&write_scratch_file, contents).expect("written");
        std::fs::rename(write_scratch_file, &path).expect("renamed");
        path.display().to_string()
    }

    /// Writes `contents` to a file, and points the TLS flag `flag` (such as `cert-file`) at that
    /// file.
    pub fn set_file(&mut self, flag: &str, contents: impl AsRef<[u8]>) {
        let flag = format!("--{}{flag}={}", self.prefix, self.write(flag, contents));
        if !self.member.args.contains(&flag) {
            self.member.add_flag(&flag);
        }
    }

    /// Starts the member and waits until it serves. If it exits instead, the error is its last log
    /// line.
    pub fn start(&mut self) -> Result<(), String> {
        self.member.start();
        let (begun, runtime, address) = (Instant::now(), runtime(), self.member.client());
        // Check for readiness over gRPC, because etcd's JSON gateway works only if the member
        // trusts its own certificate.
        let read = async || {
            let request = pb::RangeRequest { key: "a".into(), ..Default::default() };
            let mut client = KvClient::new(channel(&address));
            tokio::time::timeout(Duration::from_secs(1), client.range(request)).await
        };
        while !matches!(runtime.block_on(read()), Ok(Ok(_))) {
            if self.member.exits_within(Duration::from_millis(10)).is_some() {
                return Err(self.last_log_line());
            }
            assert!(
                begun.elapsed() < WAIT_TIMEOUT,
                "it does not serve:\n{}",
                self.member.log_text()
            );
        }
        Ok(())
    }

    /// Returns the last log line of a member that has exited.
    fn last_log_line(&self) -> String {
        self.member.log_text().lines().last().unwrap_or_default().to_string()
    }

    /// Returns the server's log line for a failed handshake. If the server is Quorate, waits for
    /// that line, because Quorate logs the failure only after it has answered the client.
    fn rejection(&self) -> String {
        const REJECTED: &str = "rejected connection";
        if self.member.binary == quorate() {
            self.member.wait_for_log(&[REJECTED]);
        }
        let log = self.member.log_text();
        log.lines().find(|line| line.contains(REJECTED)).unwrap_or_default().to_string()
    }

    /// Creates root and users that may write only the key with their name, and enables auth.
    pub fn enable_auth(&self, users: &[&str]) {
        let enable = async {
            let mut auth = AuthClient::new(channel(&self.member.client()));
            for user in [&["root"], users].concat() {
                let (name, password) = (|| user.to_string(), "secret".to_string());
                let perm =
                    Some(Permission { perm_type: 1, key: name().into(), ..Default::default() });
                auth.user_add(pb::AuthUserAddRequest {
                    name: name(),
                    password,
                    ..Default::default()
                })
                .await?;
                auth.role_add(pb::AuthRoleAddRequest { name: name() }).await?;
                auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest {
                    name: name(),
                    perm,
                })
                .await?;
                auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name(), role: name() })
                    .await?;
            }
            auth.auth_enable(pb::AuthEnableRequest {}).await
        };
        runtime().block_on(enable).expect("auth is enabled");
    }

    /// Starts a member that trusts the chain's CA, and returns the TLS versions with which it
    /// accepts the chain.
    pub fn try_chain(&mut self, chain: &Chain, issued: &Issued) -> Result<String, String> {
        self.set_file("trusted-ca-file", &issued.trusted);
        let side = if self.prefix.is_empty() { "client" } else { "peer" };
        if let Some(host) = chain.allowed_hostname {
            self.member.add_flag(&format!("--{side}-cert-allowed-hostname={host}"));
        }
        if let Some(list) = chain.revocations {
            let path = self.write("revoked", list(chain));
            self.member.add_flag(&format!("--{side}-crl-file={path}"));
        }
        self.start()?;
        self.accepts(issued).ok_or_else(|| self.rejection())
    }

    /// Returns the TLS versions, such as `1.2 1.3`, with which the server answers a client that
    /// presents the certificate chain `issued`. Returns `None` if there are none.
    pub fn accepts(&self, issued: &Issued) -> Option<String> {
        let versions = [("1.2", &rustls::version::TLS12), ("1.3", &rustls::version::TLS13)];
        let accepted =
            versions.into_iter().filter(|(_, it)| get(&self.secure, &client(issued, it)).is_some());
        Some(accepted.map(|(name, _)| name).collect::<Vec<_>>().join(" "))
            .filter(|it| !it.is_empty())
    }

    /// Starts the member with the certificate, key and CA in `files`. Returns the TLS versions with
    /// which OpenSSL can connect to it.
    pub fn try_files(&mut self, files: &Files) -> Result<String, String> {
        self.set_file("cert-file", &files.certificate);
        self.set_file("key-file", &files.key);
        if let Some(trusted) = &files.trusted {
            self.set_file("trusted-ca-file", trusted);
        }
        self.start()?;
        self.openssl_versions("").ok_or_else(|| self.rejection())
    }

    /// Returns the TLS versions with which `openssl s_client` completes a handshake with the
    /// member. The client presents a valid certificate if the member asks for one.
    pub fn openssl_versions(&self, options: &str) -> Option<String> {
        let leaf = Spec::leaf("leaf");
        let certificate = pem("CERTIFICATE", &leaf.signed_by(&Spec::ca("root")));
        let own = self.write("client", [certificate.into_bytes(), leaf.key.pem()].concat());
        let completes = |version: &&str| {
            let mut command = Command::new("openssl");
            command.args([
                "s_client",
                "-connect",
                &self.secure,
                "-cert",
                &own,
                "-cipher",
                "ALL:@SECLEVEL=0",
            ]);
            command
                .arg(format!("-tls{}", version.replace('.', "_")))
                .args(options.split_whitespace());
            command.stdin(Stdio::null()).output().expect("openssl runs").status.success()
        };
        let versions: Vec<_> = ["1.2", "1.3"].into_iter().filter(completes).collect();
        Some(versions.join(" ")).filter(|it| !it.is_empty())
    }

    /// Returns the user that a client certificate with this subject authenticates as. The first
    /// call starts the member, enables auth, and creates the users `root`, `alice` and `zoé`.
    pub fn user_of(&mut self, subject: &[u8]) -> String {
        let root = Spec::ca("root");
        if !self.member.is_running() {
            self.set_file("trusted-ca-file", root.self_signed_pem());
            self.member.add_flag("--client-cert-auth");
            self.start().expect("it starts");
            self.enable_auth(&["alice", "zoé"]);
        }
        let leaf = Spec { subject: subject.to_vec(), ..Spec::leaf("leaf") };
        let certificate = self.write("user.crt", pem("CERTIFICATE", &leaf.signed_by(&root)));
        let key = self.write("user.key", leaf.key.pem());
        let ca = self.write("ca.crt", root.self_signed_pem());
        let may_write = |user: &&str| {
            let flags = ["--cacert", &ca, "--cert", &certificate, "--key", &key];
            let ran = CommandOutput::from(
                ctl(&self.secure).args(flags).args(["put", user, "v"]).output().expect("it runs"),
            );
            let is_denied = ["permission denied", "user name is empty"]
                .iter()
                .any(|it| ran.stderr.contains(it));
            assert!(ran.code == 0 || is_denied, "{ran:?}");
            ran.code == 0
        };
        ["root", "alice", "zoé"].into_iter().find(may_write).unwrap_or_default().to_string()
    }
}

/// Returns a `quorate ctl` command that connects to `address` over TLS.
pub fn ctl(address: &str) -> Command {
    let mut command = Command::new(quorate());
    command.env_clear().args(["ctl", "--dial-timeout=30s", "--command-timeout=30s"]);
    command.arg(format!("--endpoints=https://{address}"));
    command
}

/// Returns whether a command-line tool completes a handshake with a server that presents the
/// certificate chain `issued`. `tool` builds the command from the server's address and the path of
/// the trusted certificates.
pub fn tool_accepts(issued: &Issued, tool: impl FnOnce(&str, &Path) -> Command) -> bool {
    let dir = TempDir::new("pki-tool");
    let trusted = dir.path().join("ca.crt");
    std::fs::write(&trusted, &issued.trusted).expect("written");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.set_nonblocking(true).expect("set");
    let mut command = tool(&listener.local_addr().expect("bound").to_string(), &trusted);
    let child = command.args(["get", "a"]).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    let mut child = child.expect("the tool starts");
    let socket = loop {
        match listener.accept() {
            Ok((socket, _)) => break Some(socket),
            Err(_) if child.try_wait().expect("a status").is_some() => break None,
            Err(_) => std::thread::sleep(Duration::from_millis(2)),
        }
    };
    let is_accepted = socket.is_some_and(|mut socket| {
        socket.set_nonblocking(false).expect("set");
        let builder = rustls::ServerConfig::builder_with_provider(provider());
        let builder = builder.with_safe_default_protocol_versions().expect("versions");
        let mut config = builder.with_no_client_auth().with_cert_resolver(resolver(issued));
        config.alpn_protocols = vec![b"h2".to_vec()];
        let mut session = rustls::ServerConnection::new(Arc::new(config)).expect("a session");
        session.complete_io(&mut socket).is_ok() && !session.is_handshaking()
    });
    let _ = child.kill();
    child.wait().expect("it ends");
    is_accepted
}

/// Returns a TLS client configuration that presents the certificate chain `issued`, accepts any
/// server certificate, and resumes sessions.
pub fn client(
    issued: &Issued,
    version: &'static rustls::SupportedProtocolVersion,
) -> Arc<rustls::ClientConfig> {
    let builder = rustls::ClientConfig::builder_with_provider(provider());
    let builder = builder.with_protocol_versions(&[version]).expect("a version");
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyServer));
    Arc::new(builder.with_client_cert_resolver(resolver(issued)))
}

/// Requests `/version`. Returns the kind of handshake if the server answers.
pub fn get(address: &str, config: &Arc<rustls::ClientConfig>) -> Option<rustls::HandshakeKind> {
    let name = ServerName::try_from("127.0.0.1").expect("an address");
    let session = rustls::ClientConnection::new(config.clone(), name).expect("a session");
    // The connection may fail although the member seemed to start: etcd serves its plaintext port
    // for a moment before it exits because of a bad TLS file.
    let socket = TcpStream::connect(address).ok()?;
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set");
    socket.set_nodelay(true).expect("set");
    let mut stream = rustls::StreamOwned::new(session, socket);
    stream.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n").ok()?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).ok()?;
    stream.conn.handshake_kind().filter(|_| status.starts_with(b"HTTP/1.1"))
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    #[expect(deprecated, reason = "warns that ring has no post-quantum key exchange")]
    Arc::new(rustls::crypto::ring::default_provider())
}

fn resolver(issued: &Issued) -> Arc<SingleCertAndKey> {
    let chain = issued.presented.iter().cloned().map(Into::into).collect();
    Arc::new(CertifiedKey::new(chain, Arc::new(issued.key)).into())
}

/// Lets rustls sign handshakes with a test key. The signature scheme is always the one for the
/// key's type, even if the peer did not offer that scheme.
impl SigningKey for Key {
    fn choose_scheme(&self, _: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        Some(Box::new(*self))
    }
    fn algorithm(&self) -> SignatureAlgorithm {
        if self.is_rsa() { SignatureAlgorithm::RSA } else { SignatureAlgorithm::ECDSA }
    }
}

impl Signer for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let hash = match self.kind {
            "P-384" => "sha384",
            "P-521" => "sha512",
            _ => "sha256",
        };
        Ok(Key::sign(*self, Signing { hash, salt: Some(32) }, message))
    }
    fn scheme(&self) -> SignatureScheme {
        match self.kind {
            "P-384" => SignatureScheme::ECDSA_NISTP384_SHA384,
            "P-521" => SignatureScheme::ECDSA_NISTP521_SHA512,
            "ED25519" => SignatureScheme::ED25519,
            "ED448" => SignatureScheme::ED448,
            _ if self.is_rsa() => SignatureScheme::RSA_PSS_SHA256,
            _ => SignatureScheme::ECDSA_NISTP256_SHA256,
        }
    }
}

#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let of_ring = provider().signature_verification_algorithms.supported_schemes();
        [of_ring, vec![SignatureScheme::ECDSA_NISTP521_SHA512]].concat()
    }
}
