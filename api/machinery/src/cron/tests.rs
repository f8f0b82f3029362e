use super::parse;
use jiff::Timestamp;
use jiff::tz::TimeZone;

fn time(text: &str) -> Timestamp {
    text.parse().unwrap()
}

// proves: AG-03
#[test]
fn schedules_have_the_syntax_of_cron() {
    for schedule in ["*/5 * * * *", "0 0 1-7 jan,FEB mon-fri/2", "? 3 * * 6", "@daily", "@every 1h30m", "5/10 * * * *"]
    {
        assert!(parse(schedule).is_ok(), "{schedule}");
    }
    for (schedule, want) in [
        ("* * *", "expected exactly 5 fields, found 3: [* * *]"),
        ("60 * * * *", "end of range (60) above maximum (59): 60"),
        ("* * 0 * *", "beginning of range (0) below minimum (1): 0"),
        ("5-1 * * * *", "beginning of range (5) beyond end of range (1): 5-1"),
        ("*/0 * * * *", "step of range should be a positive number: */0"),
        ("1-2-3 * * * *", "too many hyphens: 1-2-3"),
        ("1/2/3 * * * *", "too many slashes: 1/2/3"),
        ("x * * * *", "failed to parse int from x: strconv.Atoi: parsing \"x\": invalid syntax"),
        ("@never", "unrecognized descriptor: @never"),
        ("@every day", "failed to parse duration @every day: time: invalid duration \"day\""),
        ("TZ=Mars/Base * * * * *", "provided bad location Mars/Base: unknown time zone Mars/Base"),
    ] {
        assert_eq!(parse(schedule).unwrap_err(), want, "{schedule}");
    }
}

/// Compares the next two times after `after`.
fn check(schedule: &str, after: &str, expected: [&str; 2]) {
    let parsed = parse(schedule).unwrap();
    let first = parsed.next(time(after), &TimeZone::UTC).unwrap();
    let second = parsed.next(first, &TimeZone::UTC).unwrap();
    assert_eq!([first, second].map(|time| time.to_string()), expected, "{schedule}");
}

// proves: CT-07
#[test]
fn a_schedule_has_the_times_that_match_all_its_fields() {
    let after = "2026-01-01T00:00:30.5Z";
    check("* * * * *", after, ["2026-01-01T00:01:00Z", "2026-01-01T00:02:00Z"]);
    check("30 6-16/4 * * 1-5", after, ["2026-01-01T06:30:00Z", "2026-01-01T10:30:00Z"]);
    check("0 0 29 2 *", after, ["2028-02-29T00:00:00Z", "2032-02-29T00:00:00Z"]);
    check("@weekly", after, ["2026-01-04T00:00:00Z", "2026-01-11T00:00:00Z"]);
    check("@yearly", after, ["2027-01-01T00:00:00Z", "2028-01-01T00:00:00Z"]);
    check("@every 1h30m", after, ["2026-01-01T01:30:30Z", "2026-01-01T03:00:30Z"]);
    check("@every 1ms", after, ["2026-01-01T00:00:31Z", "2026-01-01T00:00:32Z"]);
    check("TZ=Europe/Berlin 0 12 * * *", after, ["2026-01-01T11:00:00Z", "2026-01-02T11:00:00Z"]);
}

// proves: CT-07
#[test]
fn a_day_matches_its_number_or_its_weekday_unless_one_field_is_a_star() {
    let after = "2026-01-01T00:00:00Z";
    check("0 0 13 * fri", after, ["2026-01-02T00:00:00Z", "2026-01-09T00:00:00Z"]);
    check("0 0 13 * *", after, ["2026-01-13T00:00:00Z", "2026-02-13T00:00:00Z"]);
    check("0 0 */1 * fri", after, ["2026-01-02T00:00:00Z", "2026-01-09T00:00:00Z"]);
    check("0 0 */20 * fri", after, ["2026-01-02T00:00:00Z", "2026-01-09T00:00:00Z"]);
}

// proves: CT-07
#[test]
fn a_time_that_the_clocks_skip_is_left_out_and_one_that_they_repeat_occurs_twice() {
    check("TZ=America/New_York 30 2 * * *", "2026-03-07T12:00:00Z", ["2026-03-09T06:30:00Z", "2026-03-10T06:30:00Z"]);
    check("TZ=America/New_York 30 1 * * *", "2026-11-01T04:00:00Z", ["2026-11-01T05:30:00Z", "2026-11-01T06:30:00Z"]);
    check("TZ=America/Sao_Paulo 0 0 * * *", "2018-11-03T12:00:00Z", ["2018-11-05T02:00:00Z", "2018-11-06T02:00:00Z"]);
}

#[test]
fn a_schedule_that_never_matches_has_no_times() {
    for schedule in ["0 0 31 2 *", ", * * * *", "* , * * *", "* * * , *", "* * , * ,"] {
        assert_eq!(parse(schedule).unwrap().next(time("2026-01-01T00:00:00Z"), &TimeZone::UTC), None, "{schedule}");
    }
    let far = Timestamp::MAX;
    assert_eq!(parse("* * * * *").unwrap().next(far, &TimeZone::UTC), None);
    assert_eq!(parse("@every 2562047h").unwrap().next(far, &TimeZone::UTC), None);
}

#[test]
fn the_last_time_before_another_is_found_without_visiting_all() {
    for (schedule, after, until, expected) in [
        ("* * * * *", "1990-01-01T00:00:00Z", "2026-01-01T00:00:30Z", Some("2026-01-01T00:00:00Z")),
        ("* * * 2-12 *", "2025-01-31T00:00:00Z", "2026-01-20T00:00:30Z", Some("2025-12-31T23:59:00Z")),
        ("0 0 1 * *", "2026-01-01T00:00:00Z", "2026-02-01T00:00:00Z", Some("2026-02-01T00:00:00Z")),
        ("0 0 1 * *", "2026-01-01T00:00:00Z", "2026-01-31T00:00:00Z", None),
        ("@every 7s", "2026-01-01T00:00:00Z", "2026-01-01T00:00:22Z", Some("2026-01-01T00:00:21Z")),
        ("@every 7s", "2026-01-01T00:00:00Z", "2026-01-01T00:00:06Z", None),
    ] {
        let found = parse(schedule).unwrap().last(time(after), time(until), &TimeZone::UTC);
        assert_eq!(found.map(|time| time.to_string()).as_deref(), expected, "{schedule} after {after}");
    }
}

/// On 7 November 2010 the clocks of Newfoundland were set back from 00:01 to 23:01.
#[test]
fn the_search_moves_forward_if_the_clocks_are_set_back_over_midnight() {
    check("TZ=America/St_Johns 0 0 7 11 *", "2010-11-07T02:40:00Z", ["2010-11-07T03:30:00Z", "2011-11-07T03:30:00Z"]);
    check("TZ=America/St_Johns 30 0 7 11 *", "2010-11-06T12:00:00Z", ["2010-11-07T04:00:00Z", "2011-11-07T04:00:00Z"]);
}
