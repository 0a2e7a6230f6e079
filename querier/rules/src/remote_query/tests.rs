use super::*;

#[test]
fn a_response_is_charged_before_it_is_decoded() {
    let quota = Quota::new(&model::memory::Budget::new(16 << 20), Consumer::Reads, 0);
    let received = |bytes: usize| {
        let response = axum::http::Response::new(vec![b' '; bytes]).into();
        futures::executor::block_on(receive(response, "url", &quota.lease(&Tenant::default())))
    };
    assert_eq!(received(500_000).unwrap().len(), 500_000);
    assert!(matches!(received(2 << 20), Err(Failure::Permanent(text)) if text.starts_with("memory limit reached")));
}
