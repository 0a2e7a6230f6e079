use super::{
    packed::Unpacker,
    untyped::{Struct, Untyped},
    *,
};
use capnp::{message::Builder, primitive_list, struct_list, traits::FromPointerBuilder};
use capnp_rpc::rpc_capnp::{message, return_};
use model::memory::Budget;
use proto::{
    grpc::thanos_write::RemoteWrite,
    protobuf::{put_bytes, put_double, put_integer},
};
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

type List<'a> = struct_list::Builder<'a, Untyped>;

fn init<'a, T: FromPointerBuilder<'a>>(parent: &'a mut NewStruct<'_>, pointer: usize, length: u32) -> T {
    T::init_pointer(parent.0.reborrow().get_pointer_field(pointer), length)
}

/// Encodes a bootstrap message and a write for tenant `t`. Its series has one sample and `labels` copies of the label
/// made of symbols 0 and `value`.
fn write(symbol: &str, value: u32, labels: u32) -> Vec<u8> {
    let (mut bootstrap, mut write) = (Builder::new_default(), Builder::new_default());
    bootstrap
        .init_root::<message::Builder>()
        .init_bootstrap()
        .set_question_id(0);
    let mut call = write.init_root::<message::Builder>().init_call();
    call.set_question_id(1);
    call.set_interface_id(WRITE.0);
    call.reborrow().init_target().init_promised_answer().set_question_id(0);
    let mut params: NewStruct = call.init_params().init_content().init_as();
    let mut request: NewStruct = init(&mut params, 0, 0);
    request.0.reborrow().get_pointer_field(2).set_text("t".into());
    let mut symbols: NewStruct = init(&mut request, 0, 0);
    symbols
        .0
        .reborrow()
        .get_pointer_field(0)
        .set_data(format!("__name__{symbol}").as_bytes());
    let mut ends: primitive_list::Builder<u32> = init(&mut symbols, 1, 2);
    ends.set(0, 8);
    ends.set(1, 8 + symbol.len() as u32);
    let mut series = init::<List>(&mut request, 1, 1).get(0);
    let mut list: List = init(&mut series, 0, labels);
    (0..labels).for_each(|index| list.reborrow().get(index).0.set_data_field(1, value));
    let NewStruct(sample) = init::<List>(&mut series, 1, 1).get(0);
    sample.set_data_field(0, 1000i64);
    sample.set_data_field(1, 2.5f64);
    let mut bytes = Vec::new();
    for message in [bootstrap, write] {
        capnp::serialize_packed::write_message(&mut bytes, &message).unwrap();
    }
    bytes
}

/// Returns the error code of the write call in `responses`, or `None` if its response has not arrived.
fn code(mut responses: &[u8]) -> Option<u16> {
    loop {
        let response = capnp::serialize_packed::read_message(&mut responses, Default::default()).ok()?;
        let Ok(message::Return(Ok(answer))) = response.get_root::<message::Reader>().unwrap().which() else {
            continue;
        };
        if let (1, Ok(return_::Results(results))) = (answer.get_answer_id(), answer.which()) {
            return Some(results.unwrap().get_content().get_as::<Struct>().ok()?.u16(0));
        }
    }
}

/// Sends `bytes` to a server with an 8 MiB memory budget. Returns the write's error code (or the reason why the
/// connection ended) and the writes that were stored.
async fn exchange(bytes: &[u8]) -> (Result<u16, String>, Vec<RemoteWrite>) {
    let (stored, budget) = (Arc::new(Mutex::new(Vec::new())), Budget::new(8 << 20));
    let sink = stored.clone();
    let env = crate::replicate::tests::env();
    let refusals = Refusals::without_receiver(&env, &mut Registry::default());
    let writer = Writer {
        take: Arc::new(move |write| {
            sink.lock().unwrap().push(write);
            Box::pin(async { Ok(()) })
        }),
        metrics: Metrics::default().with_refusals(refusals.clone()),
        env: env.with_memory(budget.clone()),
    };
    let (mut client, server) = tokio::io::duplex(1 << 20);
    client.write_all(bytes).await.unwrap();
    let (input, output) = tokio::io::split(server);
    let response = async {
        let mut responses = Vec::new();
        // The clock is paused, so the timeout comes as soon as the server is idle.
        while let Ok(Ok(1..)) = tokio::time::timeout(Duration::from_secs(1), client.read_buf(&mut responses)).await {}
        drop(client);
        code(&responses)
    };
    let (code, ended) = tokio::join!(response, serve_connection(input, output, Rc::new(writer)));
    let result = code.ok_or_else(|| format!("{ended:?}"));
    tokio::task::yield_now().await;
    assert_eq!(budget.charged(Consumer::Writes), 0);
    if let Ok(code) = result {
        assert_eq!(refusals.senders().list(None, 0).0.len(), usize::from(code == 3));
    }
    (result, stored.lock().unwrap().clone())
}

#[tokio::test(start_paused = true)]
async fn write_call_is_converted_to_an_already_replicated_remote_write_request() {
    let (mut label, mut sample, mut series, mut body) = Default::default();
    put_bytes(&mut label, 1, b"__name__");
    put_bytes(&mut label, 2, b"up");
    put_double(&mut sample, 1, 2.5);
    put_integer(&mut sample, 2, 1000);
    put_bytes(&mut series, 1, &label);
    put_bytes(&mut series, 2, &sample);
    put_bytes(&mut body, 1, &series);
    let parts = vec![("t".to_owned(), body)];
    assert_eq!(
        exchange(&write("up", 1, 1)).await,
        (Ok(0), vec![RemoteWrite { replica: 1, parts }])
    );
}

#[tokio::test(start_paused = true)]
async fn bad_and_oversized_messages_store_nothing() {
    assert_eq!(exchange(&write("up", 2, 1)).await, (Ok(3), Vec::new()));
    // 1,000 labels share one 10 kB symbol, so a small message expands to 10 MB, beyond the 8 MiB budget.
    assert_eq!(
        exchange(&write(&"x".repeat(10_000), 1, 1000)).await,
        (Ok(1), Vec::new())
    );
    for (bytes, reason) in [
        (&[0x80, 0x01][..], "exceeds 67108864 bytes"),
        (&[0x40, 0x20], "Overloaded"),
        (&[0x02, 0x02], "512 segments"),
    ] {
        let (result, stored) = exchange(bytes).await;
        assert!(
            stored.is_empty() && result.as_ref().unwrap_err().contains(reason),
            "{result:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn message_with_any_flipped_bit_causes_no_panic_and_leaks_no_memory() {
    let (whole, mut refused) = (write("up", 1, 2), 0);
    for bit in 0..whole.len() * 8 {
        let mut damaged = whole.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        refused += usize::from(exchange(&damaged).await.0 != Ok(0));
    }
    assert!(refused > whole.len(), "{refused}");
}

#[tokio::test]
async fn packed_words_are_decoded_wherever_the_stream_is_split() {
    for seed in 0..200u64 {
        // Generate data with runs of zero words, of words without zero bytes and of mixed words, to cover each packing
        // form.
        let hash = |index: usize| xxhash_rust::xxh64::xxh64(&index.to_le_bytes(), seed);
        let byte = |index| hash(index) as u8 * u8::from(hash(index / 40) % 3 > (hash(index) >> 8) % 2);
        let mut message = Builder::new_default();
        let data: Vec<u8> = (0..seed as usize * 20).map(byte).collect();
        message.init_root::<NewStruct>().0.get_pointer_field(0).set_data(&data);
        let (expected, mut packed) = (capnp::serialize::write_message_to_words(&message), Vec::new());
        capnp::serialize_packed::write_message(&mut packed, &message).unwrap();
        let (mut sender, receiver) = tokio::io::duplex(1 + seed as usize % 13);
        let (mut unpacker, mut words) = (Unpacker::new(receiver), vec![0; expected.len()]);
        tokio::try_join!(sender.write_all(&packed), unpacker.read(&mut words)).unwrap();
        drop(sender);
        assert!(words == expected && !unpacker.has_more().await.unwrap(), "seed {seed}");
    }
}
