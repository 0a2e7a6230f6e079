//! Tests of buckets behind TLS: server verification and client certificates.

use crate::bucket::{
    requests::exchange,
    server::S3,
    world::{env, open},
};
use model::env::Fs as _;
use object_store::{ObjectStoreExt as _, PutPayload, path::Path as ObjectPath};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::WebPkiClientVerifier,
};
use std::{
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
};
use storage::disk::Disk;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, rustls::ServerConfig, server::TlsStream};

const KEYS: &str = "access_key: me, secret_key: s, region: here, max_retries: 1";

/// A listener that accepts TLS connections.
struct Secure {
    listener: TcpListener,
    acceptor: TlsAcceptor,
}

impl axum::serve::Listener for Secure {
    type Io = TlsStream<TcpStream>;
    type Addr = std::net::SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            let (stream, peer) = self.listener.accept().await.unwrap();
            // A client that distrusts the certificate aborts the handshake.
            if let Ok(stream) = self.acceptor.accept(stream).await {
                return (stream, peer);
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<Self::Addr> {
        self.listener.local_addr()
    }
}

/// Creates a CA, a server certificate for 127.0.0.1 and a client certificate. Returns false without openssl.
fn certificates(dir: &Path) {
    let new = "req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
    let sign = "x509 -req -CA ca.pem -CAkey ca.key -CAcreateserial -days 2";
    let steps = [
        format!("{new} -x509 -days 2 -subj /CN=authority -keyout ca.key -out ca.pem"),
        format!("{new} -subj /CN=store -addext subjectAltName=IP:127.0.0.1 -keyout store.key -out store.csr"),
        format!("{sign} -in store.csr -copy_extensions copy -out store.pem"),
        // Add an extension: without one, openssl writes an X.509 v1 certificate, which is rejected.
        format!("{new} -subj /CN=narthex -addext extendedKeyUsage=clientAuth -keyout client.key -out client.csr"),
        format!("{sign} -in client.csr -copy_extensions copy -out client.pem"),
    ];
    let made = steps.iter().all(|step| {
        let mut openssl = Command::new("openssl");
        let openssl = openssl.args(step.split(' ')).current_dir(dir).stderr(Stdio::null());
        openssl.status().is_ok_and(|status| status.success())
    });
    assert!(made, "openssl failed");
}

/// Starts a server with the certificate in `dir`. With `requires_client_cert`, clients need one from the same CA.
async fn secure(dir: &Path, requires_client_cert: bool) -> S3 {
    let _ = rustls::crypto::ring::default_provider().install_default();
    let read = |file: &str| Disk.read(&dir.join(file)).unwrap();
    let certificate = |file| CertificateDer::from_pem_slice(&read(file)).unwrap();
    let key = PrivateKeyDer::from_pem_slice(&read("store.key")).unwrap();
    let config = match requires_client_cert {
        true => {
            let mut roots = RootCertStore::empty();
            roots.add(certificate("ca.pem")).unwrap();
            let verifier = WebPkiClientVerifier::builder(Arc::new(roots)).build().unwrap();
            ServerConfig::builder().with_client_cert_verifier(verifier)
        }
        false => ServerConfig::builder().with_no_client_auth(),
    };
    let config = config.with_single_cert(vec![certificate("store.pem")], key).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, acceptor) = (listener.local_addr().unwrap(), TlsAcceptor::from(Arc::new(config)));
    S3::start_on(Secure { listener, acceptor }, address)
}

/// Returns the error of a PUT to the bucket configured by `document`.
async fn refusal(document: &str) -> String {
    let put = open(document)
        .put(&ObjectPath::from("o"), PutPayload::from_static(b"x"))
        .await;
    put.unwrap_err().to_string()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs openssl"]
async fn private_ca_is_trusted_only_when_configured() {
    let dir = tempfile::tempdir().unwrap();
    certificates(dir.path());
    let server = secure(dir.path(), false).await;
    let authority = dir.path().join("ca.pem");
    let trusting = format!(
        "{KEYS}, http_config: {{tls_config: {{ca_file: '{}'}}}}",
        authority.display()
    );
    exchange(&server, &server.document_with(&trusting)).await;
    let refused = refusal(&server.document_with(KEYS)).await;
    assert!(refused.contains("UnknownIssuer"), "{refused}");
    let careless = format!("{KEYS}, http_config: {{insecure_skip_verify: true}}");
    exchange(&server, &server.document_with(&careless)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs openssl"]
async fn client_certificate_is_sent_to_a_store_that_requires_one() {
    let dir = tempfile::tempdir().unwrap();
    certificates(dir.path());
    let server = secure(dir.path(), true).await;
    let document = |more: &str| {
        let authority = dir.path().join("ca.pem");
        let tls = format!("tls_config: {{ca_file: '{}'{more}}}", authority.display());
        server.document_with(&format!("{KEYS}, http_config: {{{tls}}}"))
    };
    let shown = |certificate: &str, key: &str| {
        let path = |file| dir.path().join(file).display().to_string();
        document(&format!(
            ", cert_file: '{}', key_file: '{}'",
            path(certificate),
            path(key)
        ))
    };
    exchange(&server, &shown("client.pem", "client.key")).await;
    let seen = server.requests();
    let refused = refusal(&document("")).await;
    // The server rejects the client only after the handshake, so a client that sends at once may see just a closed
    // connection.
    let is_refusal = ["CertificateRequired", "connection was not ready"].map(|sign| refused.contains(sign));
    assert!(is_refusal.contains(&true), "{refused}");
    assert_eq!(server.requests(), seen, "nobody else gets through");
    let mistake = |document: &str| {
        let opened = node::settings::bucket::open_document(document, &env());
        format!("{:#}", opened.err().expect("it was opened"))
    };
    for (document, reason) in [
        (shown("client.pem", "store.key"), "with the key"),
        (shown("client.pem", "ca.pem"), "no certificate and key"),
        (shown("client.pem", "gone.key"), "gone.key"),
        (document(", cert_file: '/a'"), "go together"),
        (document(", server_name: 'a b'"), "server_name"),
    ] {
        let error = mistake(&document);
        assert!(error.contains("tls_config") && error.contains(reason), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs openssl"]
async fn a_self_signed_certificate_is_trusted_only_if_listed_and_for_its_name() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["store", "other"] {
        let arguments = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=store \
             -addext subjectAltName=DNS:store -keyout {name}.key -out {name}.pem"
        );
        let made = Command::new("openssl")
            .args(arguments.split(' '))
            .current_dir(&dir)
            .output();
        assert!(made.expect("this test needs openssl").status.success());
    }
    let server = secure(dir.path(), false).await;
    let document = |file, name| {
        let tls = format!("ca_file: {:?}, server_name: '{name}'", dir.path().join(file));
        server.document_with(&format!("{KEYS}, http_config: {{tls_config: {{{tls}}}}}"))
    };
    exchange(&server, &document("store.pem", "store")).await;
    for (file, name, cause) in [
        ("store.pem", "", "not valid for name"),
        ("other.pem", "store", "invalid peer certificate"),
    ] {
        let error = refusal(&document(file, name)).await;
        assert!(error.contains(cause), "{error}");
    }
}
