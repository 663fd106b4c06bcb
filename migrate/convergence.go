package migrate

import (
	"fmt"
	"time"
)

// PreCopyLimits sets the downtime and throttling limits of a migration.
type PreCopyLimits struct {
	Downtime    time.Duration // target downtime
	MaxDowntime time.Duration // maximum downtime, if the target cannot be met
	MaxSlowdown float64       // maximum throttling, as a fraction of run time (0 to 1)
}

// DefaultSlowdown is the maximum throttling of a guest during pre-copy, as a fraction of its run
// time, if the user sets none.
const DefaultSlowdown = 0.5

// PreCopyRound describes one pre-copy round, which sends the memory dirtied since the previous round.
type PreCopyRound struct {
	Bytes              int64         // uncompressed size of the dirty memory
	DirtyingPeriod     time.Duration // time in which the guest dirtied Bytes; 0 for the initial full copy
	TransferDuration   time.Duration // time from the start of the transfer until the destination had the round
	BandwidthLimitWait time.Duration // part of TransferDuration spent on the bandwidth limit
	Pause              time.Duration // time the guest was paused, excluding throttling
	// Rate is the throughput in bytes per second measured during bulk transfers, or 0 if unknown.
	Rate int64
}

// RoundVerdict is the decision on how a migration proceeds after a pre-copy round.
type RoundVerdict string

// The possible decisions after a pre-copy round.
const (
	RunAnotherRound RoundVerdict = "again"     // run another round
	SwitchOver      RoundVerdict = "hand over" // the remainder is small enough for stop-and-copy
	GiveUp          RoundVerdict = "give up"   // pre-copy will not converge
)

const (
	// A pre-copy round counts as progress if its expected downtime is below progressRatio times the
	// lowest expected downtime so far.
	progressRatio = 0.8
	// maxStalledRounds is the number of rounds without progress after which throttling or the
	// allowed downtime is increased.
	maxStalledRounds = 3
	// slowdownStep is the amount by which throttling is increased.
	slowdownStep = 0.25
)

// PreCopyController decides when pre-copy ends. After each round it estimates the downtime from the
// dirty rate and the link's throughput, and continues while that estimate shrinks. When progress
// stalls, it first throttles the guest and then allows more downtime, each in steps up to its
// limit, and finally gives up. It therefore terminates for every guest and link.
//
// Every round also has a fixed overhead, from the network round trip and the work on both hosts,
// which throttling cannot reduce. If that overhead dominates the expected downtime, more rounds
// would not help. The controller then switches over as soon as progress stalls, provided that the
// downtime is within MaxDowntime.
type PreCopyController struct {
	goal      PreCopyLimits
	allowed   time.Duration
	best      time.Duration // lowest expected downtime under the current limits
	stalled   int
	slowdown  float64
	shortest  transfer // fastest round so far; zero before the first
	dirtyRate float64  // bytes per second
	linkRate  float64  // bytes per second; 0 if unknown
	overhead  time.Duration
	expected  time.Duration // overhead plus the time to send dirty memory
}

// transfer is the size and duration of a round.
type transfer struct {
	bytes int64
	took  time.Duration
}

// minSizeDifference is the number of bytes by which two rounds must differ to estimate the link's
// throughput. Below that, the difference in duration is noise.
const minSizeDifference = 1 << 20

// NewPreCopyController returns a PreCopyController that initially allows the goal's target downtime.
func NewPreCopyController(goal PreCopyLimits) *PreCopyController {
	goal.MaxDowntime = max(goal.MaxDowntime, goal.Downtime)
	return &PreCopyController{goal: goal, allowed: goal.Downtime}
}

// updateLinkRate updates the estimate of the link's throughput.
func (c *PreCopyController) updateLinkRate(now transfer, knownRate int64) {
	if c.linkRate == 0 {
		c.linkRate = float64(knownRate)
	}
	short, long := c.shortest, now
	if short.took == 0 || now.took < short.took {
		short, long = now, short
	}
	c.shortest = short
	more, longer := long.bytes-short.bytes, long.took-short.took
	if more >= minSizeDifference && longer >= short.took {
		c.linkRate = rate(more, longer)
	} else {
		c.linkRate = max(c.linkRate, rate(now.bytes, now.took)) // a lower bound, because now.took includes the fixed overhead
	}
}

// EvaluateRound records a completed pre-copy round and returns whether to run another round, switch
// over or give up.
func (c *PreCopyController) EvaluateRound(round PreCopyRound) RoundVerdict {
	now := transfer{round.Bytes, round.TransferDuration - round.BandwidthLimitWait}
	c.updateLinkRate(now, round.Rate)
	if round.DirtyingPeriod == 0 { // the first round copies all memory, so it gives no dirty rate
		return RunAnotherRound
	}
	c.dirtyRate = rate(round.Bytes, round.DirtyingPeriod)
	transferTime := time.Duration(float64(now.bytes) / max(c.linkRate, 1) * float64(time.Second))
	c.overhead = round.Pause + max(now.took-transferTime, 0)
	// The final round, which is not rate-limited, must send what the guest dirtied while this round
	// was in transit.
	c.expected = c.overhead + time.Duration(float64(transferTime)*float64(round.TransferDuration)/float64(max(round.DirtyingPeriod, time.Millisecond)))
	switch {
	case c.expected <= c.allowed:
		return SwitchOver
	case c.best == 0 || float64(c.expected) < progressRatio*float64(c.best):
		c.best, c.stalled = c.expected, 0
		return RunAnotherRound
	}
	c.stalled++
	if !c.IsLimitedByDirtyRate() && c.expected <= c.goal.MaxDowntime {
		c.allowed = c.expected
		return SwitchOver
	}
	if c.stalled < maxStalledRounds {
		return RunAnotherRound
	}
	c.stalled, c.best = 0, 0
	switch {
	case c.slowdown < c.goal.MaxSlowdown && c.IsLimitedByDirtyRate():
		c.slowdown = min(c.slowdown+slowdownStep, c.goal.MaxSlowdown)
	case c.allowed < c.goal.MaxDowntime:
		c.allowed = min(2*c.allowed, c.goal.MaxDowntime)
	default:
		return GiveUp
	}
	return RunAnotherRound
}

func megabytes(bytes float64) string { return fmt.Sprintf("%.1f MB", bytes/1e6) }

func rate(bytes int64, span time.Duration) float64 {
	return float64(bytes) / max(span, time.Millisecond).Seconds()
}

// SlowdownFraction returns the current throttling as a fraction of the guest's run time.
func (c *PreCopyController) SlowdownFraction() float64 { return c.slowdown }

// AllowedDowntime returns the downtime that is currently accepted.
func (c *PreCopyController) AllowedDowntime() time.Duration { return c.allowed }

// ExpectedDowntime returns the estimated downtime of an immediate switchover.
func (c *PreCopyController) ExpectedDowntime() time.Duration { return c.expected }

// DirtyRate returns how many bytes per second the guest dirties.
func (c *PreCopyController) DirtyRate() int64 { return int64(c.dirtyRate) }

// LinkRate returns the link's estimated throughput in bytes per second.
func (c *PreCopyController) LinkRate() int64 { return int64(c.linkRate) }

// IsLimitedByDirtyRate reports whether the expected downtime is dominated by the guest's writes
// rather than by the fixed overhead.
func (c *PreCopyController) IsLimitedByDirtyRate() bool { return c.expected > 2*c.overhead }

// IdleGuestDowntime returns the downtime of a guest that dirties no memory.
func (c *PreCopyController) IdleGuestDowntime() time.Duration { return c.overhead }

// GiveUpError returns an error that explains a GiveUp verdict and how to proceed.
func (c *PreCopyController) GiveUpError() error {
	downtime := fmt.Sprintf("so the downtime would be %v instead of %v", c.expected.Round(10*time.Millisecond), c.allowed)
	if !c.IsLimitedByDirtyRate() {
		return fmt.Errorf("the hosts and the link add a fixed overhead of %v to every round, %s; accept that with --max-downtime",
			c.overhead.Round(10*time.Millisecond), downtime)
	}
	return fmt.Errorf("it dirties %s of memory per second and the link carries %s, %s; "+
		"accept that with --max-downtime, slow the guest with --max-slowdown, or use --mode stop",
		megabytes(c.dirtyRate), megabytes(c.linkRate), downtime)
}
