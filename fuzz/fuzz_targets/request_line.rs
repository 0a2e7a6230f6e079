//! Checks that escaping invalid characters in HTTP request lines gives the same result however the stream is split into
//! reads. The first byte sets the read size.
#![no_main]
#[allow(dead_code, reason = "the server uses more of it")]
#[path = "../../src/server"]
mod server {
    pub(crate) mod request_line;
}
#[path = "../seeds.rs"]
mod seeds;

use server::request_line::Escaping;
use std::{sync::LazyLock, time::Duration};
use tokio::{io::AsyncReadExt as _, runtime::Runtime};

const SEED: &[u8] = b"\x05POST /?a=\"<\xc3\xbc>\" HTTP/1.1\r\nContent-Length: 2\r\n\r\n\"\"\
    POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1;x\r\n\"\r\n0\r\nA: b\r\n\r\nGET /\" HTTP/1.1\r\n\r\n";

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap()
});

async fn repaired(stream: &[u8], read_size: usize) -> Vec<u8> {
    let (mut connection, mut buffer) = (Escaping::new(stream, Duration::from_secs(10)), vec![0; read_size]);
    let mut all = Vec::new();
    loop {
        match connection.read(&mut buffer).await.unwrap() {
            0 => return all,
            len => all.extend_from_slice(&buffer[..len]),
        }
    }
}

fn read(bytes: &[u8]) {
    let Some((first, stream)) = bytes.split_first() else {
        return;
    };
    let [whole, in_parts] = [1 << 16, usize::from(*first) + 1].map(|size| RUNTIME.block_on(repaired(stream, size)));
    assert_eq!(whole, in_parts);
}

libfuzzer_sys::fuzz_target!(init: seeds::write([SEED.to_vec()]), |bytes: &[u8]| read(bytes));
