package storage

import (
	"testing"
	"time"
)

func TestIsVerifyDue(t *testing.T) {
	now := time.Date(2026, 3, 9, 12, 0, 0, 0, time.UTC)
	for _, test := range []struct {
		last time.Duration // time since the last verification
		want bool
	}{
		{0, false}, {verifyInterval - time.Second, false}, {verifyInterval, true}, {50 * verifyInterval, true},
		{-time.Hour, false},     // the clock was adjusted slightly
		{-25 * time.Hour, true}, // the clock jumped back, such as to 1970
	} {
		if got := isVerifyDue(now.Add(-test.last), now); got != test.want {
			t.Errorf("last verified %v ago: due %t, want %t", test.last, got, test.want)
		}
	}
}

func TestVerificationAfterACrashWaitsOnlyForABoot(t *testing.T) {
	started := time.Date(2026, 3, 9, 12, 0, 0, 0, time.UTC)
	check := crashCheck{firstSeen: started}
	if check.isDue(started.Add(time.Second), true) {
		t.Error("it is due while the guest boots")
	}

	now := started.Add(time.Hour)
	if check.isDue(now, false) || !check.isDue(now, true) {
		t.Error("it does not follow a crash at once")
	}

	check.retryAt = now.Add(verifyRetryInterval)
	if check.isDue(now, true) {
		t.Error("a failed attempt is repeated at once")
	}
	if check.isDue(now, false) || !check.isDue(now, true) {
		t.Error("the next crash waits for the retry")
	}
}

// TestVerificationsAreSpread checks that guests created together fall due throughout the week.
func TestVerificationsAreSpread(t *testing.T) {
	var days [7]int
	for i := range 700 {
		at := verifyOffset(time.Unix(int64(i), 0).UTC().String())
		if at < 0 || at >= verifyInterval {
			t.Fatalf("offset %v is outside the verification interval", at)
		}
		days[at/(24*time.Hour)]++
	}
	for day, n := range days {
		if n < 50 || n > 150 {
			t.Errorf("day %d has %d of 700 verifications, want 50 to 150", day, n)
		}
	}
}
