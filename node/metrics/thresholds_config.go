package metrics

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"vmctl/ha/scheduler"
)

// Thresholds is the "thresholds:" section of the agent's config file. Nil fields take their
// defaults.
type Thresholds struct {
	HostCPU        *float64          `yaml:"host-cpu" msgpack:"host-cpu,omitempty"`               // percent of all CPUs
	GuestMemory    *float64          `yaml:"guest-memory" msgpack:"guest-memory,omitempty"`       // percent of the guest's memory
	DiskFull       *time.Duration    `yaml:"disk-full" msgpack:"disk-full,omitempty"`             // alarm if the guests' storage is forecast to be full within this time; 0 disables
	CheckpointAge  *time.Duration    `yaml:"checkpoint-age" msgpack:"checkpoint-age,omitempty"`   // age of a guest's newest checkpoint on the partner; 0 disables
	GuestCPU       *float64          `yaml:"guest-cpu" msgpack:"guest-cpu,omitempty"`             // percent of the guest's vCPUs
	MemoryPressure *float64          `yaml:"memory-pressure" msgpack:"memory-pressure,omitempty"` // percent of time stalled on memory
	DiskLatency    *time.Duration    `yaml:"disk-latency" msgpack:"disk-latency,omitempty"`       // mean latency of a guest's disk requests; 0 disables
	NetworkErrors  *float64          `yaml:"network-errors" msgpack:"network-errors,omitempty"`   // per minute; 0 disables
	Temperature    *float64          `yaml:"temperature" msgpack:"temperature,omitempty"`         // degrees Celsius; 0 disables
	BalanceCPU     *float64          `yaml:"balance-cpu" msgpack:"balance-cpu,omitempty"`         // percent of host CPU above which guests should migrate
	BalanceMemory  *float64          `yaml:"balance-memory" msgpack:"balance-memory,omitempty"`
	BalanceAfter   *time.Duration    `yaml:"balance-after" msgpack:"balance-after,omitempty"` // period over which the host's CPU load is averaged for BalanceCPU
	Guests         []GuestThresholds `yaml:"guests" msgpack:"guests,omitempty"`
}

// GuestThresholds overrides thresholds for one guest.
type GuestThresholds struct {
	VM            string         `yaml:"vm" msgpack:"vm,omitempty"`
	CPU           *float64       `yaml:"cpu" msgpack:"cpu,omitempty"`
	DiskLatency   *time.Duration `yaml:"disk-latency" msgpack:"disk-latency,omitempty"`
	Memory        *float64       `yaml:"memory" msgpack:"memory,omitempty"`
	CheckpointAge *time.Duration `yaml:"checkpoint-age" msgpack:"checkpoint-age,omitempty"`
}

// Default thresholds.
const (
	defaultHostCPU        = 90
	defaultGuestMemory    = 95
	defaultDiskFull       = 3 * 24 * time.Hour
	defaultGuestCPU       = 100 // percent; disables the alarm, because a busy guest is normal
	defaultMemoryPressure = 10
	defaultDiskLatency    = time.Second / 2
	defaultNetworkErrors  = 10
	defaultTemperature    = 90
	defaultBalanceCPU     = 80
	defaultBalanceMemory  = 90
	defaultBalanceAfter   = 10 * time.Minute
	defaultAgeIntervals   = 5 // a checkpoint older than this many checkpoint intervals raises the alarm
)

// minAgeThreshold is the smallest allowed value of a duration threshold such as checkpoint-age, so
// that a single skipped checkpoint raises no alarm.
const minAgeThreshold = time.Second

// Check validates the thresholds, independently of the rest of the configuration.
func (t Thresholds) Check() error {
	percents := map[string]*float64{
		"host-cpu": t.HostCPU, "guest-memory": t.GuestMemory, "guest-cpu": t.GuestCPU, "memory-pressure": t.MemoryPressure,
		"balance-cpu": t.BalanceCPU, "balance-memory": t.BalanceMemory,
	}
	times := map[string]*time.Duration{"disk-full": t.DiskFull, "checkpoint-age": t.CheckpointAge}
	lowest := min(firstSetOr(0, t.NetworkErrors), firstSetOr(0, t.Temperature), float64(firstSetOr(0, t.DiskLatency)))
	seen := map[string]bool{}
	for _, g := range t.Guests {
		if g.VM == "" {
			return fmt.Errorf("thresholds: an entry in guests has no vm: give the guest's name")
		}
		if seen[g.VM] {
			return fmt.Errorf("thresholds: guest %s is listed twice", g.VM)
		}
		seen[g.VM], percents["cpu of "+g.VM], lowest = true, g.CPU, min(lowest, float64(firstSetOr(0, g.DiskLatency)))
		percents["memory of "+g.VM], times["checkpoint-age of "+g.VM] = g.Memory, g.CheckpointAge
	}
	if !(lowest >= 0) {
		return fmt.Errorf("thresholds: disk-latency, network-errors and temperature: use more than 0, or 0 for no alarm")
	}
	if after := firstSetOr(defaultBalanceAfter, t.BalanceAfter); after < time.Second || after > time.Hour {
		return fmt.Errorf("thresholds: balance-after %v: use 1s to 1h", after)
	}
	// A duration without a unit is parsed as seconds, so reject values that are so small that the
	// user probably meant another unit.
	if full := firstSetOr(0, t.DiskFull); full > 0 && full < 10*time.Minute {
		return fmt.Errorf("thresholds: disk-full %v: it is the time until the disk is full; use 10m or more, such as 3d", full)
	}
	if latency := firstSetOr(0, t.DiskLatency); latency >= time.Minute {
		return fmt.Errorf("thresholds: disk-latency %v: use less than a minute, with its unit, such as 500ms", latency)
	}
	for name, percent := range percents {
		if percent != nil && !(*percent >= 1 && *percent <= 100) {
			return fmt.Errorf("thresholds: %s %v: use 1 to 100 percent; with 100 there is no alarm", name, *percent)
		}
	}
	for name, span := range times {
		if span != nil && (*span < 0 || *span > 0 && *span < minAgeThreshold) {
			return fmt.Errorf("thresholds: %s %v: use %v or more, or 0 for no alarm", name, *span, minAgeThreshold)
		}
	}
	return nil
}

// Or returns t with the values of other where t has none.
func (t Thresholds) Or(other Thresholds) Thresholds {
	t.HostCPU = cmp.Or(t.HostCPU, other.HostCPU)
	t.GuestMemory = cmp.Or(t.GuestMemory, other.GuestMemory)
	t.DiskFull = cmp.Or(t.DiskFull, other.DiskFull)
	t.CheckpointAge = cmp.Or(t.CheckpointAge, other.CheckpointAge)
	t.GuestCPU = cmp.Or(t.GuestCPU, other.GuestCPU)
	t.MemoryPressure = cmp.Or(t.MemoryPressure, other.MemoryPressure)
	t.DiskLatency = cmp.Or(t.DiskLatency, other.DiskLatency)
	t.NetworkErrors = cmp.Or(t.NetworkErrors, other.NetworkErrors)
	t.Temperature = cmp.Or(t.Temperature, other.Temperature)
	t.BalanceCPU = cmp.Or(t.BalanceCPU, other.BalanceCPU)
	t.BalanceMemory = cmp.Or(t.BalanceMemory, other.BalanceMemory)
	t.BalanceAfter = cmp.Or(t.BalanceAfter, other.BalanceAfter)

	t.Guests = slices.Clone(t.Guests)
	for _, g := range other.Guests {
		if t.forGuest(g.VM).VM == "" {
			t.Guests = append(t.Guests, g)
		}
	}
	return t
}

// WithRenamed also gives each guest's thresholds to its present name, unless that has its own.
func (t Thresholds) WithRenamed(presentNames map[string]string) Thresholds {
	var renamed Thresholds
	for _, g := range t.Guests {
		g.VM = cmp.Or(presentNames[g.VM], g.VM)
		renamed.Guests = append(renamed.Guests, g)
	}
	return t.Or(renamed)
}

func (t Thresholds) forGuest(guest string) GuestThresholds {
	for _, g := range t.Guests {
		if g.VM == guest {
			return g
		}
	}
	return GuestThresholds{}
}

func firstSetOr[T any](fallback T, given ...*T) T {
	for _, g := range given {
		if g != nil {
			return *g
		}
	}
	return fallback
}

// MaxCheckpointAge returns the checkpoint age that raises an alarm for a guest with the given
// checkpoint interval. It is at least two intervals, and effectively infinite if the alarm is
// disabled.
func (t Thresholds) MaxCheckpointAge(guest string, checkpointInterval time.Duration) time.Duration {
	age := firstSetOr(defaultAgeIntervals*checkpointInterval, t.forGuest(guest).CheckpointAge, t.CheckpointAge)
	if age == 0 {
		return math.MaxInt64
	}
	return max(age, 2*checkpointInterval)
}

// BalancerThresholds returns the host load above which guests should migrate away.
func (t Thresholds) BalancerThresholds() scheduler.LoadBalancingThresholds {
	return scheduler.LoadBalancingThresholds{
		CPU:    firstSetOr(defaultBalanceCPU, t.BalanceCPU) / 100,
		Memory: firstSetOr(defaultBalanceMemory, t.BalanceMemory) / 100,
		Window: firstSetOr(defaultBalanceAfter, t.BalanceAfter),
	}
}
