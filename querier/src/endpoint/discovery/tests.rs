//! Tests of discovery from DNS names and files, including a name server on loopback.

use super::*;
use futures::future::BoxFuture;
use model::env::memory::MemoryFs;
use tracing_mutex::parkinglot::Mutex;

#[derive(Default)]
struct FakeDns {
    hosts: Mutex<BTreeMap<String, Vec<String>>>,
    services: Mutex<BTreeMap<String, Vec<(String, u16)>>>,
}

impl Resolve for FakeDns {
    fn addresses(&self, host: String) -> BoxFuture<'_, anyhow::Result<Vec<String>>> {
        let found = self.hosts.lock().get(&host).cloned();
        Box::pin(async move { found.context("no such host") })
    }

    fn services(&self, name: String) -> BoxFuture<'_, anyhow::Result<Vec<(String, u16)>>> {
        let found = self.services.lock().get(&name).cloned();
        Box::pin(async move { found.context("no such service") })
    }
}

#[test]
fn endpoint_specs_are_parsed_and_validated() {
    assert_eq!(Spec::parse("a:1"), Ok(Spec::Plain("a:1".into())));
    assert_eq!(Spec::parse("[::1]:1"), Ok(Spec::Plain("[::1]:1".into())));
    assert_eq!(Spec::parse("dns+a.b:99"), Ok(Spec::Addresses("a.b".into(), 99)));
    assert_eq!(
        Spec::parse("dnssrv+_x._tcp.y"),
        Ok(Spec::Services("_x._tcp.y".into(), None))
    );
    for wrong in [
        "",
        "a",
        ":1",
        "a:port",
        "http://a:1",
        "dns+a",
        "dnssrv+",
        "dnssrv+:1",
        "dnssrv+a:b",
        "a:70000",
    ] {
        assert!(Spec::parse(wrong).is_err(), "{wrong:?} was accepted");
    }
}

#[tokio::test]
async fn failed_lookups_keep_the_last_result_and_files_are_reread() {
    let fs = Arc::new(MemoryFs::new());
    let path = PathBuf::from("/endpoints.yml");
    let write = |text: &str| {
        let _ = fs.remove_file(&path);
        fs.create(&path).unwrap().append(text.as_bytes()).unwrap();
    };
    write("- c:3\n- targets: ['d:4', 'dnssrv+_s']\n");
    let dns_records = Arc::new(FakeDns::default());
    dns_records
        .hosts
        .lock()
        .insert("h".into(), vec!["10.0.0.1".into(), "::2".into()]);
    let spec = |text| Spec::parse(text).unwrap();
    let mut discovery = Discovery {
        fixed: vec![spec("a:1"), spec("dns+h:2")],
        files: vec![path.clone()],
        fs: fs.clone(),
        dns: dns_records.clone(),
        names: BTreeMap::new(),
        listed: BTreeMap::new(),
        failures: BTreeMap::new(),
        gaps: Vec::new(),
        flag_tls: EndpointTls::default(),
        tls: BTreeMap::new(),
        keyring: tls::Keyring::default(),
    };
    let shown = |addresses: BTreeSet<String>| addresses.into_iter().collect::<Vec<_>>().join(" ");
    assert_eq!(
        shown(discovery.addresses().await),
        "10.0.0.1:2 [::2]:2 _s:0 a:1 c:3 d:4"
    );
    assert_eq!(discovery.gaps, [r#"endpoint name "_s" cannot be resolved"#]);
    dns_records.hosts.lock().clear();
    dns_records.services.lock().insert("_s".into(), vec![("e".into(), 5)]);
    assert_eq!(shown(discovery.addresses().await), "10.0.0.1:2 [::2]:2 a:1 c:3 d:4 e:5");
    assert!(discovery.gaps.is_empty(), "one failed lookup is tolerated");
    write("nonsense: [");
    assert_eq!(shown(discovery.addresses().await), "10.0.0.1:2 [::2]:2 a:1 c:3 d:4 e:5");
    assert_eq!(discovery.gaps, [r#"endpoint file "/endpoints.yml" cannot be read"#]);
    for damaged in ["", "- c:3\n- targets:", "- target: [c:3]"] {
        write(damaged);
        assert_eq!(shown(discovery.addresses().await), "10.0.0.1:2 [::2]:2 a:1 c:3 d:4 e:5");
    }
    write("[]");
    assert_eq!(shown(discovery.addresses().await), "10.0.0.1:2 [::2]:2 a:1");
    assert_eq!(discovery.gaps, [r#"endpoint name "h" cannot be resolved"#]);
}

/// Returns the A, AAAA or SRV records of a small test zone.
fn records(name: &str, kind: u16) -> Vec<Vec<u8>> {
    let target = |port: u16, host: &str| {
        let mut data = [0u16, 1, port]
            .iter()
            .flat_map(|number| number.to_be_bytes())
            .collect::<Vec<u8>>();
        data.extend(encoded(host));
        data
    };
    match (name, kind) {
        ("store.example", 1) => vec![vec![10, 0, 0, 1], vec![10, 0, 0, 2]],
        ("store.example" | "six.example", 28) => vec![[0xfd; 16].to_vec()],
        ("_grpc._tcp.example", 33) => vec![target(10901, "a.example"), target(10902, "b.example")],
        _ => Vec::new(),
    }
}

fn encoded(name: &str) -> Vec<u8> {
    let parts = name
        .split('.')
        .flat_map(|part| std::iter::once(part.len() as u8).chain(part.bytes()));
    parts.chain([0]).collect()
}

/// Builds the DNS response to a query for one name.
fn dns_response(query: &[u8]) -> Vec<u8> {
    let (mut at, mut name) = (12, Vec::new());
    while query[at] > 0 {
        let end = at + 1 + query[at] as usize;
        name.push(String::from_utf8(query[at + 1..end].to_vec()).unwrap());
        at = end;
    }
    let kind = u16::from_be_bytes([query[at + 1], query[at + 2]]);
    let found = records(&name.join(".").to_lowercase(), kind);
    // Build an authoritative response: it repeats the question, and each record points to the name in that question.
    let mut text = query[..2].to_vec();
    let code = match &*name[0].to_lowercase() {
        "gone" => 3,   // NXDOMAIN
        "broken" => 2, // SERVFAIL
        _ => 0,
    };
    text.extend([0x84, code, 0, 1, 0, found.len() as u8, 0, 0, 0, 0]);
    text.extend(&query[12..at + 5]);
    for data in found {
        text.extend([0xc0, 12]);
        text.extend(kind.to_be_bytes());
        text.extend([0, 1, 0, 0, 0, 60]);
        text.extend((data.len() as u16).to_be_bytes());
        text.extend(data);
    }
    text
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "a test's name server")]
async fn name_server_resolves_a_aaaa_and_srv_records() {
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let server = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 1500];
        while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            socket.send_to(&dns_response(&buffer[..length]), client).await.unwrap();
        }
    });
    let spec = |text| Spec::parse(text).unwrap();
    let mut discovery = Discovery {
        fixed: vec![
            spec("dns+store.example:1"),
            spec("dns+six.example:2"),
            spec("dnssrv+_grpc._tcp.example"),
            spec("dns+gone.example:3"),
        ],
        files: Vec::new(),
        fs: Arc::new(MemoryFs::new()),
        dns: Arc::new(SystemDns::with_server(server)),
        names: BTreeMap::new(),
        listed: BTreeMap::new(),
        failures: BTreeMap::new(),
        gaps: Vec::new(),
        flag_tls: EndpointTls::default(),
        tls: BTreeMap::new(),
        keyring: tls::Keyring::default(),
    };
    let six = "[fdfd:fdfd:fdfd:fdfd:fdfd:fdfd:fdfd:fdfd]";
    let expected = [
        "10.0.0.1:1".to_owned(),
        "10.0.0.2:1".to_owned(),
        format!("{six}:1"),
        format!("{six}:2"),
        "a.example:10901".to_owned(),
        "b.example:10902".to_owned(),
        // An unresolved endpoint stays listed under its name.
        "gone.example:3".to_owned(),
    ];
    assert_eq!(discovery.addresses().await, BTreeSet::from(expected));

    // NXDOMAIN expires the last result; a failing name server does not.
    discovery.fixed = [
        "dns+gone.example:3",
        "dns+broken.example:4",
        "dnssrv+_grpc._tcp.example:5",
    ]
    .map(spec)
    .into();
    discovery.failures.clear();
    discovery.names.insert(spec("dns+gone.example:3"), vec!["old:3".into()]);
    discovery
        .names
        .insert(spec("dns+broken.example:4"), vec!["old:4".into()]);
    for gone in ["old:3", "old:3", "gone.example:3"] {
        let expected = ["a.example:5", "b.example:5", "old:4", gone].map(String::from);
        assert_eq!(discovery.addresses().await, BTreeSet::from(expected));
    }
    assert_eq!(discovery.gaps.len(), 2);
}

#[test]
fn thanos_endpoint_file_is_parsed_and_invalid_tls_settings_are_rejected() {
    let read = |text: &str| {
        let (fs, path, mut listed) = (MemoryFs::new(), Path::new("/endpoints.yml"), Listed::default());
        fs.create(path).unwrap().append(text.as_bytes()).unwrap();
        listed
            .reload(&fs, path)
            .map(|()| listed.specs)
            .map_err(|error| error.to_string())
    };
    let specs = read(
        "endpoints:\n- {address: 'a:1', strict: true}\n- {address: 'dns+b:2', client_config: {compression: snappy}}",
    );
    assert_eq!(
        specs,
        Ok(vec![Spec::Plain("a:1".into()), Spec::Addresses("b".into(), 2)])
    );
    for (text, cause) in [
        (
            "endpoints: [{address: 'a:1', client_config: {tls_config: {min_version: 2}}}]",
            "expected 1.0",
        ),
        ("default_client_config: {tls_config: {ca_fil: x}}", "did you mean"),
        ("endpoints: [{adress: 'a:1'}]", "did you mean"),
        ("endpoints: [{strict: true}]", "invalid endpoint"),
    ] {
        assert!(read(text).unwrap_err().contains(cause), "{text}");
    }
}

#[tokio::test]
async fn endpoint_tls_inherits_file_defaults_and_flags_as_in_thanos() {
    let endpoints = "endpoints:
- {address: 'inherits:1'}
- {address: 'plain:1', client_config: {tls_config: {enabled: false}}}
- {address: 'alone:1', client_config: {tls_config: {enabled: true}}}
- {address: 'merged:1', client_config: {tls_config: {insecure_skip_verify: true}}}
";
    let ca = |name: &str| Some((true, Some(name.to_owned())));
    for (defaults, inherited, merged) in [
        ("", None, ca("flag")),
        (
            "default_client_config: {tls_config: {ca_file: file}}",
            ca("file"),
            ca("file"),
        ),
    ] {
        let fs = MemoryFs::new();
        fs.create(Path::new("/e"))
            .unwrap()
            .append(format!("{endpoints}{defaults}").as_bytes())
            .unwrap();
        let targets = Targets {
            endpoints: vec!["flag:1".to_owned()],
            files: vec!["/e".into()],
            ..Targets::default()
        };
        let mut discovery = Discovery::new(targets, Arc::new(fs), Arc::new(FakeDns::default())).unwrap();
        discovery.flag_tls.ca_file = Some("flag".to_owned());
        discovery.addresses().await;
        let found = ["flag:1", "inherits:1", "plain:1", "alone:1", "merged:1"]
            .map(|address| (discovery.tls.get(address)).map(|tls| (tls.enabled == Some(true), tls.ca_file.clone())));
        assert_eq!(
            found,
            [
                inherited.clone(),
                inherited,
                Some((false, None)),
                Some((true, None)),
                merged
            ]
        );
    }
}
