//! Starts real S3 servers for tests, if installed: SeaweedFS, s3s-fs, Garage or moto, and emulators of Azure and GCS.
//! Each has one bucket and is killed when its [`Bucket`] is dropped.
//!
//! A server is found in `PATH` or through an environment variable; see [`Kind::program`]. None is needed to build or
//! run Narthex.

use crate::harness::{
    http::{Client, Url},
    process::free_port,
};
use anyhow::{Context, bail};
use std::{
    ffi::OsString,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

const BUCKET: &str = "blocks";
const KEY: &str = "GK0123456789abcdef01234567";
const SECRET: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

/// Timeout for a server to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// The servers that [`start`] supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// s3s-fs: an S3 API over local files that verifies signatures.
    S3s,
    /// The Garage object store.
    Garage,
    /// Moto, an in-memory mock of AWS.
    Moto,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::S3s, Self::Garage, Self::Moto];

    /// Returns the server's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::S3s => "s3s-fs",
            Self::Garage => "garage",
            Self::Moto => "moto",
        }
    }

    /// Returns the environment variable that overrides the program, and the default program name.
    pub fn program(self) -> (&'static str, &'static str) {
        match self {
            Self::S3s => ("NARTHEX_S3S", "s3s-fs"),
            Self::Garage => ("NARTHEX_GARAGE", "garage"),
            Self::Moto => ("NARTHEX_MOTO", "moto_server"),
        }
    }

    fn region(self) -> &'static str {
        match self {
            Self::Garage => "garage",
            Self::S3s | Self::Moto => "us-east-1",
        }
    }
}

/// A bucket whose server is killed on drop.
#[derive(Debug)]
pub struct Bucket {
    server: Option<Child>,
    /// The name of the server.
    pub name: &'static str,
    /// The object store configuration for Narthex, as YAML.
    pub document: String,
}

impl Drop for Bucket {
    fn drop(&mut self) {
        if let Some(server) = &mut self.server {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

/// Starts the first installed server, with its files in `dir`. If there is none, prints a warning and uses a directory.
pub fn any(dir: &Path) -> anyhow::Result<Bucket> {
    if let Some(bucket) = seaweedfs(dir)? {
        return Ok(bucket);
    }
    for kind in [Kind::Garage, Kind::S3s, Kind::Moto] {
        if let Some(bucket) = start(kind, dir)? {
            return Ok(bucket);
        }
    }
    eprintln!("NO S3 SERVER found (weed, garage, s3s-fs or moto_server in PATH): using a directory as the bucket");
    let folder = dir.join("bucket");
    Ok(Bucket {
        server: None,
        name: "folder",
        document: format!("{{type: FILESYSTEM, config: {{directory: '{}'}}}}", folder.display()),
    })
}

/// Starts a server with its files in `dir`. Returns `None` if it is not installed or exits at startup.
pub fn start(kind: Kind, dir: &Path) -> anyhow::Result<Option<Bucket>> {
    let (variable, usual) = kind.program();
    let program = std::env::var_os(variable).unwrap_or_else(|| usual.into());
    let port = free_port()?;
    let command = match kind {
        Kind::S3s => s3s(program, dir, port)?,
        Kind::Garage => garage(program, dir, port)?,
        Kind::Moto => moto(program, port),
    };
    // For Moto, this request creates the bucket. The other servers are ready once they reject an unsigned request with
    // 403.
    let is_ready = || match kind {
        Kind::Moto => status(port, "PUT", BUCKET) == Some(200),
        Kind::S3s | Kind::Garage => status(port, "GET", BUCKET) == Some(403),
    };
    launch(command, kind.name(), kind.region(), port, is_ready)
}

/// Starts SeaweedFS (`weed`, or the program in `NARTHEX_WEED`) with its files in `dir`; `None` if it is not installed.
pub fn seaweedfs(dir: &Path) -> anyhow::Result<Option<Bucket>> {
    let identities = serde_json::json!({"identities": [{
        "name": "test",
        "credentials": [{"accessKey": KEY, "secretKey": SECRET}],
        "actions": ["Admin", "Read", "Write", "List"],
    }]});
    std::fs::write(dir.join("s3.json"), identities.to_string())?;
    let flags = "-logtostderr server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
                 -master.peers=none -master.volumeSizeLimitMB=256 -volume.max=50 -volume.preStopSeconds=0 \
                 -filer -filer.localSocket=filer.sock \
                 -s3 -s3.port.iceberg=0 -s3.iam=false -s3.localSocket=s3.sock -s3.config=s3.json";
    let mut command = Command::new(std::env::var_os("NARTHEX_WEED").unwrap_or_else(|| "weed".into()));
    command
        .args(flags.split(' '))
        .current_dir(dir)
        .env("AWS_EC2_METADATA_DISABLED", "true");
    let (master, filer, port) = (free_port()?, free_port()?, free_port()?);
    for (service, port) in [
        ("master", master),
        ("volume", free_port()?),
        ("filer", filer),
        ("s3", port),
    ] {
        command
            .arg(format!("-{service}.port={port}"))
            .arg(format!("-{service}.port.grpc={}", free_port()?));
    }
    // A bucket is a directory of the filer, and is writable once the master can assign it a volume.
    let is_ready = || {
        status(port, "GET", BUCKET) == Some(403)
            && matches!(status(filer, "POST", &format!("buckets/{BUCKET}/")), Some(201 | 409))
            && status(master, "GET", &format!("dir/assign?collection={BUCKET}")) == Some(200)
    };
    launch(command, "seaweedfs", "us-east-1", port, is_ready)
}

/// Starts Azurite (`azurite-blob`) with its files in `dir`; `None` if it is not installed. The container is missing.
pub fn azurite(dir: &Path) -> anyhow::Result<Option<Bucket>> {
    let (mut command, port) = (Command::new("azurite-blob"), free_port()?);
    command
        .args([
            "--blobHost",
            "127.0.0.1",
            "--blobPort",
            &port.to_string(),
            "--silent",
            "--disableTelemetry",
        ])
        .env("AZURITE_ACCOUNTS", format!("account:{SECRET}"))
        .current_dir(dir);
    let mut bucket = launch(command, "azurite", "", port, || status(port, "GET", "").is_some())?;
    if let Some(bucket) = &mut bucket {
        let connection =
            format!("AccountName=account;AccountKey={SECRET};BlobEndpoint=http://127.0.0.1:{port}/account");
        bucket.document =
            format!("{{type: AZURE, config: {{container: {BUCKET}, storage_connection_string: '{connection}'}}}}");
    }
    Ok(bucket)
}

/// Starts fake-gcs-server with its files in `dir`; `None` if it is not installed. Also returns the value for
/// `STORAGE_EMULATOR_HOST`, without which the document names a real bucket.
pub fn fake_gcs(dir: &Path) -> anyhow::Result<Option<(Bucket, String)>> {
    std::fs::create_dir_all(dir.join(BUCKET))?;
    let (mut command, port) = (Command::new("fake-gcs-server"), free_port()?);
    let flags = format!("-backend=memory -data=. -scheme=http -host=127.0.0.1 -port={port} -public-host=127.0.0.1");
    command.args(flags.split(' ')).current_dir(dir);
    let is_ready = || status(port, "GET", BUCKET) == Some(200);
    Ok(
        launch(command, "fake-gcs-server", "", port, is_ready)?.map(|mut bucket| {
            bucket.document = format!("{{type: GCS, config: {{bucket: {BUCKET}}}}}");
            (bucket, format!("127.0.0.1:{port}"))
        }),
    )
}

/// Starts moto as a bucket of type GCS; `None` if it is not installed. The XML API of GCS is that of S3, and
/// fake-gcs-server lacks its multipart uploads.
pub fn gcs_on_moto() -> anyhow::Result<Option<Bucket>> {
    let port = free_port()?;
    let url = format!("http://127.0.0.1:{port}");
    let is_ready = || status(port, "PUT", BUCKET) == Some(200);
    let Some(mut bucket) = launch(moto("moto_server".into(), port), "gcs", "", port, is_ready)? else {
        return Ok(None);
    };
    let policy = r#"{"Statement": [{"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": "*"}]}"#;
    Client::new(&Url::parse(&url)?, &[], READY_TIMEOUT).send(
        "PUT",
        &format!("/{BUCKET}?policy"),
        "",
        policy.as_bytes(),
    )?;
    let key = String::from_utf8(Command::new("openssl").args(["genrsa", "2048"]).output()?.stdout)?;
    let account = serde_json::json!({
        "gcs_base_url": url, "client_email": "", "private_key": key, "private_key_id": "",
    });
    bucket.document = format!("{{type: GCS, config: {{bucket: {BUCKET}, service_account: '{account}'}}}}");
    Ok(Some(bucket))
}

fn launch(
    mut command: Command,
    name: &'static str,
    region: &str,
    port: u16,
    is_ready: impl Fn() -> bool,
) -> anyhow::Result<Option<Bucket>> {
    let server = match command.stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
        Ok(server) => server,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).context(format!("start {name}")),
    };
    let mut bucket = Bucket {
        server: Some(server),
        name,
        document: format!(
            "{{type: S3, config: {{bucket: {BUCKET}, endpoint: '127.0.0.1:{port}', insecure: true, \
             access_key: {KEY}, secret_key: {SECRET}, region: {region}, max_retries: 3}}}}"
        ),
    };
    Ok(wait_ready(&mut bucket, is_ready)?.then_some(bucket))
}

fn s3s(program: OsString, dir: &Path, port: u16) -> anyhow::Result<Command> {
    // s3s-fs stores a bucket as a directory.
    std::fs::create_dir_all(dir.join("files").join(BUCKET))?;
    let mut command = Command::new(program);
    command
        .args(["--host", "127.0.0.1", "--port", &port.to_string()])
        .args(["--access-key", KEY, "--secret-key", SECRET])
        .arg(dir.join("files"));
    Ok(command)
}

fn garage(program: OsString, dir: &Path, port: u16) -> anyhow::Result<Command> {
    let (rpc, shown) = (free_port()?, dir.display());
    let settings = format!(
        "metadata_dir = '{shown}/meta'\ndata_dir = '{shown}/objects'\ndb_engine = 'lmdb'\nreplication_factor = 1\n\
         rpc_bind_addr = '127.0.0.1:{rpc}'\nrpc_public_addr = '127.0.0.1:{rpc}'\nrpc_secret = '{SECRET}'\n\
         [s3_api]\napi_bind_addr = '127.0.0.1:{port}'\ns3_region = 'garage'\nroot_domain = '.s3.local'\n"
    );
    let file = dir.join("garage.toml");
    std::fs::write(&file, settings)?;
    let mut command = Command::new(program);
    command
        .arg("-c")
        .arg(&file)
        .args(["server", "--single-node", "--default-bucket"])
        .env("GARAGE_DEFAULT_BUCKET", BUCKET)
        .env("GARAGE_DEFAULT_ACCESS_KEY", KEY)
        .env("GARAGE_DEFAULT_SECRET_KEY", SECRET);
    Ok(command)
}

fn moto(program: OsString, port: u16) -> Command {
    let mut command = Command::new(program);
    command.args(["-H", "127.0.0.1", "-p", &port.to_string()]);
    command
}

fn status(port: u16, method: &str, path: &str) -> Option<u16> {
    let url = Url::parse(&format!("http://127.0.0.1:{port}")).ok()?;
    let response = Client::new(&url, &[], Duration::from_secs(5)).send(method, &format!("/{path}"), "", b"");
    response.ok().map(|response| response.status)
}

/// Waits until a server is ready; false if it exited instead.
fn wait_ready(bucket: &mut Bucket, is_up: impl Fn() -> bool) -> anyhow::Result<bool> {
    let deadline = Instant::now() + READY_TIMEOUT;
    while !is_up() {
        if let Some(status) = bucket.server.as_mut().map(Child::try_wait).transpose()?.flatten() {
            // An early exit usually means that the program is a wrapper script whose server is not installed.
            eprintln!("{} exited with {status} before it responded", bucket.name);
            return Ok(false);
        }
        if Instant::now() > deadline {
            bail!("{} does not respond after {READY_TIMEOUT:?}", bucket.name);
        }
        thread::sleep(Duration::from_millis(100));
    }
    Ok(true)
}
