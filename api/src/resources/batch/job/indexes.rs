//! Lists of the indexes of a Job's pods, as `0,3-5,7`.

/// An interval, with both bounds.
type Interval = (i64, i64);

/// The number of indexes in a list. The error has kube-apiserver's message.
pub(super) fn count(list: &str, completions: i64) -> Result<i64, String> {
    if list.is_empty() {
        return Ok(0);
    }
    let (mut total, mut last) = (0, None);
    for part in list.split(',') {
        let (first, end) = parse(part, completions)?;
        if let Some(last) = last.filter(|last| *last >= first) {
            return Err(format!("non-increasing order, previous: {last}, current: {first}"));
        }
        total += end - first + 1;
        last = Some(end);
    }
    Ok(total)
}

/// The first index that two ordered lists have in common. Invalid parts are skipped, because [`count`] reports them.
pub(super) fn overlap(a: &str, b: &str, completions: i64) -> Option<i64> {
    let intervals =
        |list: &str| -> Vec<Interval> { list.split(',').filter_map(|part| parse(part, completions).ok()).collect() };
    let (a, b) = (intervals(a), intervals(b));
    let (mut left, mut right) = (a.iter().peekable(), b.iter().peekable());
    while let (Some(&&(start, end)), Some(&&(other_start, other_end))) = (left.peek(), right.peek()) {
        if start <= other_end && other_start <= end {
            return Some(start.max(other_start));
        }
        if start <= other_start {
            left.next()
        } else {
            right.next()
        };
    }
    None
}

fn parse(part: &str, completions: i64) -> Result<Interval, String> {
    let bounds: Vec<&str> = part.splitn(3, '-').collect();
    let number = |text: &str| {
        let number: i64 =
            text.parse().map_err(|_| format!("cannot convert string to integer for index: \"{text}\""))?;
        if number < completions { Ok(number) } else { Err(format!("too large index: \"{text}\"")) }
    };
    match bounds[..] {
        [only] => number(only).map(|index| (index, index)),
        [first, end] => match (number(first)?, number(end)?) {
            (first, end) if first < end => Ok((first, end)),
            (first, end) => Err(format!("non-increasing order, previous: {first}, current: {end}")),
        },
        _ => Err(format!(
            "the fragment \"{part}\" violates the requirement that an index interval can have at most two parts \
             separated by '-'"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // proves: AG-03
    #[test]
    fn lists_of_indexes_are_ordered_and_below_the_number_of_completions() {
        for (list, want) in [
            ("", Ok(0)),
            ("0,3-5,7", Ok(5)),
            ("7,3", Err("non-increasing order, previous: 7, current: 3")),
            ("5-5", Err("non-increasing order, previous: 5, current: 5")),
            ("10", Err("too large index: \"10\"")),
            ("x", Err("cannot convert string to integer for index: \"x\"")),
            (
                "1-2-3",
                Err(
                    "the fragment \"1-2-3\" violates the requirement that an index interval can have at most two parts \
                     separated by '-'",
                ),
            ),
        ] {
            assert_eq!(count(list, 10), want.map_err(str::to_owned), "{list}");
        }
        assert_eq!(overlap("0-2,8", "3,x,7-9", 10), Some(8));
        assert_eq!(overlap("0-2,8", "3-7", 10), None);
        assert_eq!(overlap("", "3", 10), None);
    }
}
