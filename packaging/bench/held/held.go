package held

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
)

// Flags are the benchmark's flags.
var Flags = flag.NewFlagSet("held", flag.ExitOnError)

var (
	samples         = testbed.NewSamples[sample](Flags)
	rounds          = Flags.Int("rounds", 2, "number of measurements per protection setting; the settings alternate")
	requestDuration = Flags.Duration("span", 3*time.Second, "how long to send requests in each measurement")
	cuts            = Flags.Int("cuts", 20, "power cuts of each host with fast failover")
	onlyPattern     = Flags.String("only", "",
		`measure only the parts whose description, such as "1 CPU, 0 MB/s, 4096 MiB", "power cuts", "four guests" or "firewall", matches this regexp`)
)

var levels = []string{"none", "resume", "ft"}

// quietArgs is the kernel argument that limits the test guest's workload to one disk write and one
// status datagram per second.
const quietArgs = "guest.rate=1"

// guestConfig describes a guest: its number of vCPUs, its dirty rate in MB/s and its RAM in MiB.
type guestConfig struct {
	CPUs, Load, RAM int
}

const smallRAM, largeRAM = 128, 4096

var guestConfigs = []guestConfig{{1, 0, largeRAM}, {2, 0, smallRAM}, {1, 50, smallRAM}}

func (k guestConfig) String() string {
	return fmt.Sprintf("%d CPU, %d MB/s, %d MiB", k.CPUs, k.Load, k.RAM)
}

// links returns the speeds of the owner's link to measure, in Mbit/s. 0 stands for no limit.
func (k guestConfig) links() []int {
	if k.RAM == largeRAM {
		return []int{0, 1000}
	}
	return []int{0}
}

// part is a measurement in a testbed of its own.
type part struct {
	name    string
	ram     int  // of all guests, MiB
	verbose bool // the owner logs the steps of each checkpoint
	measure func(context.Context, *testbed.Testbed, lab.GuestBootFiles) error
}

// Run measures the parts that -only selects.
func Run(ctx context.Context) error {
	filter, err := regexp.Compile(*onlyPattern)
	if err != nil {
		return err
	}
	built, err := testbed.Build(ctx)
	if err != nil {
		return err
	}
	var parts []part
	for _, k := range guestConfigs {
		parts = append(parts, part{k.String(), k.RAM, true, k.measureLevels})
	}
	large := guestConfig{1, 0, largeRAM}
	parts = append(parts, part{"power cuts", large.RAM, true, large.measureSilences})
	parts = append(parts, part{fourGuestsPart, 4 * smallRAM, false, measureNeighbours}, part{allQuiet, 4 * largeRAM, false, measureFourLarge})
	parts = append(parts, part{"firewall", smallRAM, false, guestConfig{1, 0, smallRAM}.measureFirewall})
	return samples.MeasureAndReport(func() error {
		for _, p := range parts {
			if !filter.MatchString(p.name) || *rounds == 0 {
				continue
			}
			setup := built
			setup.GuestRAM = int64(p.ram) << 20
			if p.verbose {
				setup.Prepare = func(l *lab.Lab) error { return l.A.WriteAgentConfig("verbose: true\n") }
			}
			err := setup.Run(ctx, func(t *testbed.Testbed) error { return p.measure(ctx, t, setup.Files) })
			if err != nil {
				return fmt.Errorf("%s: %w", p.name, err)
			}
		}
		return nil
	}, report)
}

// boot creates the guest with protection ft, on which its hardware depends. If filled is set, the guest uses most of its memory.
func (k guestConfig) boot(ctx context.Context, t *testbed.Testbed, files lab.GuestBootFiles, filled bool) error {
	// With the default GOGC the workload's heap would grow to twice its live size, which exceeds
	// the guest's RAM.
	line := fmt.Sprintf("%s guest.agent=1 GOGC=25 guest.memory=32M guest.dirty=%dK", lab.GuestKernelCmdline(), max(64, k.Load<<10))
	if k.Load == 0 {
		line += " " + quietArgs
	}
	if filled {
		line += " guest.idle=3400M GOMEMLIMIT=3550MiB"
	}
	flags := []string{"--memory", fmt.Sprint(k.RAM, "M"), "--cpus", strconv.Itoa(k.CPUs), "--append", line, "--initrd", files.GuestAgentInitrd}
	if err := t.CreateGuest(ctx, append(flags, "--protection", "ft")...); err != nil {
		return err
	}
	if err := t.Set(ctx, "--protection", "none"); err != nil { // boots faster
		return err
	}
	_, err := t.WaitForGuestResponse(ctx, testbed.Timeout)
	return err
}

// protect sets the guest's protection level, and waits until it is in effect and has a recovery point.
func protect(ctx context.Context, t *testbed.Testbed, level string, flags ...string) error {
	if err := t.Protect(ctx, level, flags...); err != nil {
		return err
	}
	return t.Await(ctx, testbed.Protected(level), func(v api.VM) error {
		if level != "none" && v.RPOSeconds == nil {
			return errors.New("the guest has no recovery point yet")
		}
		return nil
	})
}

// measureLevels measures one guest at each protection level, on each link.
func (k guestConfig) measureLevels(ctx context.Context, t *testbed.Testbed, files lab.GuestBootFiles) error {
	if err := k.boot(ctx, t, files, k.RAM == largeRAM); err != nil {
		return err
	}
	for _, link := range k.links() {
		if link > 0 {
			if err := t.Owner.LimitBandwidth(ctx, link*1e6); err != nil {
				return err
			}
		}
		for i := range *rounds * len(levels) {
			level := levels[(i+2-i/len(levels)%len(levels))%len(levels)] // rotate the order to avoid bias
			s := sample{guestConfig: k, LinkLimit: link, Level: level, Time: time.Now()}
			if err := measureLevel(ctx, t, &s); err != nil {
				return fmt.Errorf("%s: %w", level, err)
			}
			if err := samples.Record(s); err != nil {
				return err
			}
			fmt.Printf("%v, link %d, %s: latency %.1f ms (p99 %.1f), %.0f requests/s from %d clients, ", k, link, level, s.Median, s.P99, s.Rate, manyClients)
			fmt.Printf("%.1f MB/s out, %.1f in, agent %.0f %%, link %.1f MB/s, idle pause %.1f ms, %v\n", s.Bulk, s.In, 100*s.CPU, s.Link, s.IdlePause, s.Steps)
		}
	}
	return nil
}

// measureLevel applies the sample's protection level, and measures latency, throughput and host load.
func measureLevel(ctx context.Context, t *testbed.Testbed, s *sample) (err error) {
	if err := protect(ctx, t, s.Level); err != nil {
		return err
	}
	logPath, agent := t.Owner.AgentLogPath(), t.Owner.AgentProcess().Pid
	idle, _ := os.Stat(logPath)
	time.Sleep(3 * time.Second)
	idleSteps, _ := stepMedians(string(lab.ReadFileFrom(logPath, idle.Size())))
	s.IdlePause = idleSteps["pause"]
	if s.Rate, err = measureThroughput(ctx, t); err != nil {
		return err
	}
	c, err := dial(ctx, t, lab.GuestAddr)
	if err != nil {
		return err
	}
	defer c.Close()
	log, _ := os.Stat(logPath)
	before, beforeErr := testbed.ReadUsage(agent)
	sent, began := bytesSent(ctx, t), time.Now()
	waits, err := c.measureLatency()
	seconds := time.Since(began).Seconds()
	after, afterErr := testbed.ReadUsage(agent)
	if err := errors.Join(err, beforeErr, afterErr); err != nil {
		return err
	}
	s.Median, s.P99 = testbed.Median(waits), testbed.Quantile(waits, 0.99)
	s.CPU, s.Link = (after.CPU-before.CPU).Seconds()/seconds, float64(bytesSent(ctx, t)-sent)/1e6/seconds
	var checkpoints int
	s.Steps, checkpoints = stepMedians(string(lab.ReadFileFrom(logPath, log.Size())))
	s.Checkpoints, began = float64(checkpoints)/seconds, time.Now()
	if n, err := c.fetch(fmt.Sprintf("/bytes?n=%d", bulkSize), nil); err != nil || n != bulkSize {
		return cmp.Or(err, fmt.Errorf("received %d bytes, want %d", n, bulkSize))
	}
	s.Bulk, began = bulkSize/1e6/time.Since(began).Seconds(), time.Now()
	_, err = c.fetch(smallRequest, make([]byte, bulkSize))
	s.In = bulkSize / 1e6 / time.Since(began).Seconds()
	return err
}

// bytesSent returns the number of bytes that the guest's host has transmitted so far, or 0 on error.
func bytesSent(ctx context.Context, t *testbed.Testbed) int64 {
	counter := "/sys/class/net/p" + t.Owner.Name + "/statistics/rx_bytes"
	out, _ := exec.CommandContext(ctx, "ip", "netns", "exec", t.SwitchNetNamespace(), "cat", counter).Output()
	n, _ := strconv.ParseInt(strings.TrimSpace(string(out)), 10, 64)
	return n
}

// steps lists the steps of a checkpoint in order, under the names that the owner's agent logs.
var steps = []string{"stop", "memory", "devices", "continue", "pause", "send", "acknowledge"}

var durationFieldPattern = regexp.MustCompile(`(\w+)=([0-9.]+(?:ns|µs|ms|s))\b`)

// stepMedians parses an agent log and returns the median duration of each checkpoint step in
// milliseconds, and the number of checkpoints.
func stepMedians(log string) (medians map[string]float64, checkpoints int) {
	all := map[string][]float64{}
	for line := range strings.Lines(log) {
		if !strings.Contains(line, "msg=checkpoint ") {
			continue
		}
		checkpoints++
		for _, match := range durationFieldPattern.FindAllStringSubmatch(line, -1) {
			if took, err := time.ParseDuration(match[2]); err == nil {
				all[match[1]] = append(all[match[1]], testbed.Milliseconds(took))
			}
		}
	}
	medians = map[string]float64{}
	for _, step := range steps {
		if len(all[step]) > 0 {
			medians[step] = testbed.Median(all[step])
		}
	}
	return medians, checkpoints
}

// The values of sample.Cut.
const cutOwner, cutStandby = "owner", "partner"

// measureSilences cuts the power of the owner and of the standby in turn, while a client sends requests.
func (k guestConfig) measureSilences(ctx context.Context, t *testbed.Testbed, files lab.GuestBootFiles) error {
	if err := k.boot(ctx, t, files, false); err != nil {
		return err
	}
	if err := protect(ctx, t, "ft", "--fast-failover"); err != nil {
		return err
	}
	for round := range 2 * *cuts {
		err := t.Await(ctx, lab.ReplicaSyncedSince(time.Now()), lab.StandbyQEMUReady)
		if err != nil {
			return err
		}
		s := sample{guestConfig: k, Time: time.Now(), Level: "ft", Cut: cutStandby}
		if round%2 == 0 {
			s.Cut = cutOwner
			t.Swap()
		}
		if s.Silence, err = measureSilence(ctx, t, t.Peer); err != nil {
			return fmt.Errorf("cut %d, of the %s: %w", round, s.Cut, err)
		}
		fmt.Printf("power cut of the %s: silent for %.0f ms\n", s.Cut, s.Silence)
		if err := errors.Join(samples.Record(s), t.Peer.PowerOn(ctx)); err != nil {
			return err
		}
	}
	return nil
}
