//! Tests the prevention and detection of a second ring.

use super::*;

#[tokio::test]
async fn first_seed_bootstraps_only_if_all_other_seeds_confirm_they_have_no_ring() {
    let network = Arc::default();
    let nodes = [1, 2, 3].map(|seed| Node::new(&network, seed));
    let list: Vec<String> = nodes.iter().map(|node| node.address.clone()).collect();
    let [first, second] = [nodes[0].start().await, nodes[1].start().await];
    let should_bootstrap = async |group: &Group, own: usize| group.should_bootstrap(&list, &list[own]).await;
    let error = should_bootstrap(&first, 0).await.unwrap_err();
    assert!(error.contains(&list[2]), "who is away may have one: {error}");
    let third = nodes[2].start().await;
    assert_eq!(should_bootstrap(&first, 0).await, Ok(true));
    assert_eq!(should_bootstrap(&second, 1).await, Ok(false));
    assert_eq!(
        second.should_bootstrap(&[], &list[1]).await,
        Ok(true),
        "nobody is named"
    );

    // Another seed has a ring, as it would if the first node had lost its disk.
    third.bootstrap(&list[2], "", 100, None, 1).await.unwrap();
    nodes[1].cut();
    assert_eq!(should_bootstrap(&first, 0).await, Ok(false));
    for node in &nodes {
        node.stop().await;
    }
}

#[tokio::test]
async fn node_that_bootstrapped_at_the_address_of_another_rings_member_rejects_requests() {
    let network = Arc::default();
    let (nodes, groups) = ring(&network, 1).await;
    let group = &groups[0];
    let (own, other) = (group.id(), MemberId::new(7));
    let call = async |to, ring| {
        let request = Request::Document { newer_than: 0 };
        let envelope = encode(&Envelope { to, ring, request }).unwrap();
        group.respond(&envelope).await.map(drop)
    };
    assert_eq!(group.document().founder, Some(own));
    assert_eq!(call(None, None).await, Ok(()));
    let refused = call(None, other).await.unwrap_err().to_string();
    assert!(refused.contains("another ring"), "{refused}");
    assert!(call(other, Some(own)).await.is_err());
    assert!(
        !*group.is_misplaced().borrow(),
        "a reader went astray, and a member of its own ring"
    );

    assert!(call(other, other).await.is_err());
    assert!(*group.is_misplaced().borrow());
    assert!(call(None, None).await.is_err(), "nobody is let into this ring");
    nodes[0].stop().await;
}

#[tokio::test]
async fn write_from_another_ring_is_rejected_and_flags_a_single_node_ring_as_misplaced() {
    let network = Arc::default();
    let (nodes, groups) = ring(&network, 1).await;
    let own = groups[0].id().get();
    assert_eq!(
        [None, Some(own)].map(|founder| groups[0].check_same_ring(founder)),
        [Ok(()), Ok(())]
    );
    assert!(!*groups[0].is_misplaced().borrow());
    assert!(groups[0].check_same_ring(Some(7)).is_err());
    assert!(*groups[0].is_misplaced().borrow());
    nodes[0].stop().await;
}
