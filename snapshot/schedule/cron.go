package schedule

import (
	"fmt"
	"strconv"
	"strings"
)

// fromCron translates a cron expression into a calendar expression, or returns "" if there is no
// equivalent.
func fromCron(text string) string {
	fields := strings.Fields(text)
	if len(fields) != 5 {
		return ""
	}
	minute, hour, day, month, weekday := fields[0], fields[1], fields[2], fields[3], fields[4]
	// Cron runs when either the day of the month or the weekday matches. A calendar expression
	// requires both to match, so it has no equivalent.
	if day != "*" && weekday != "*" {
		return ""
	}
	var parts []string
	if weekday != "*" {
		days, ok := cronDays(weekday)
		if !ok {
			return ""
		}
		parts = append(parts, days)
	}
	if day != "*" || month != "*" {
		parts = append(parts, fmt.Sprintf("*-%s-%s", cronPart(month), cronPart(day)))
	}
	parts = append(parts, cronPart(hour)+":"+cronPart(minute))
	expression := strings.Join(parts, " ")
	if _, err := parse(expression); err != nil {
		return ""
	}
	return expression
}

// cronPart translates one time or date field, for example 8-18/2 to 08..18/2.
func cronPart(text string) string {
	var parts []string
	for part := range strings.SplitSeq(text, ",") {
		value, every, repeats := strings.Cut(part, "/")
		ends := strings.Split(value, "-")
		for i, end := range ends {
			if n, err := strconv.Atoi(end); err == nil {
				ends[i] = fmt.Sprintf("%02d", n)
			}
		}
		value = strings.Join(ends, "..")
		if repeats {
			value += "/" + every
		}
		parts = append(parts, value)
	}
	return strings.Join(parts, ",")
}

// cronDays translates a day-of-week field, in which both 0 and 7 are Sunday.
func cronDays(text string) (string, bool) {
	var days []string
	for part := range strings.SplitSeq(text, ",") {
		first, last, isRange := strings.Cut(part, "-")
		from, ok := cronDay(first)
		if !ok {
			return "", false
		}
		if isRange {
			to, ok := cronDay(last)
			if !ok {
				return "", false
			}
			from += ".." + to
		}
		days = append(days, from)
	}
	return strings.Join(days, ","), true
}

func cronDay(text string) (string, bool) {
	n, err := strconv.Atoi(text)
	if err != nil {
		n = -1
		for i, day := range weekdays {
			if strings.EqualFold(text, day[:3]) {
				n = i + 1
			}
		}
	}
	if n < 0 || n > 7 {
		return "", false
	}
	day := weekdays[(n+6)%7]
	return strings.ToUpper(day[:1]) + day[1:3], true
}
