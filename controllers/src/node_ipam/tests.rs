use super::plan::{Allocator, Pool};

fn pool(network: &str, mask_size: u8) -> Result<Pool, String> {
    Pool::new(network.parse().unwrap(), mask_size)
}

fn allocate(allocator: &mut Allocator, owner: &str) -> String {
    format!("{:?}", allocator.allocate(owner).unwrap_or_default())
}

// proves: CT-18
#[test]
fn nodes_get_one_free_range_per_family_and_released_ranges_come_last() {
    let mut allocator = Allocator::new(&[pool("10.0.0.0/22", 24).unwrap(), pool("fd00::/48", 64).unwrap()]);
    allocator.occupy("services", vec!["10.0.1.128/25".parse().unwrap(), "192.0.2.0/24".parse().unwrap()]);
    assert_eq!(allocate(&mut allocator, "a"), "[10.0.0.0/24, fd00::/64]");
    assert_eq!(allocate(&mut allocator, "a"), "[10.0.0.0/24, fd00::/64]");
    assert_eq!(allocate(&mut allocator, "b"), "[10.0.2.0/24, fd00:0:0:1::/64]");
    assert!(allocator.release("a"));
    assert_eq!(allocate(&mut allocator, "c"), "[10.0.3.0/24, fd00:0:0:2::/64]");
    assert_eq!(allocate(&mut allocator, "d"), "[10.0.0.0/24, fd00:0:0:3::/64]");
    assert_eq!(allocate(&mut allocator, "e"), "[]");
}

#[test]
fn a_range_is_free_when_its_last_owner_is_gone() {
    let mut allocator = Allocator::new(&[pool("10.0.0.0/23", 24).unwrap()]);
    allocator.occupy("all", vec!["0.0.0.0/0".parse().unwrap()]);
    allocator.occupy("first", vec!["10.0.0.0/24".parse().unwrap()]);
    assert_eq!(allocate(&mut allocator, "a"), "[]");
    allocator.release("all");
    assert_eq!(allocate(&mut allocator, "a"), "[10.0.1.0/24]");
}

#[test]
fn networks_with_no_or_too_many_ranges_are_rejected() {
    for (network, mask_size) in [("10.0.0.0/25", 24), ("10.0.0.0/24", 31), ("fd00::/32", 64), ("::/0", 0)] {
        assert!(pool(network, mask_size).is_err(), "{network}");
    }
}
