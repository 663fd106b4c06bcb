package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"time"

	"vmctl/ha/sim"
)

// state is the progress of a soak run, as stored in the state file.
type state struct {
	From, Next uint64
	Busy       time.Duration
	Stats      sim.Stats
}

// blockSize is how many schedules run between two saves of the state file.
const blockSize = 1000

func main() {
	from := flag.Uint64("from", 1, "the first seed")
	count := flag.Uint64("count", 1_000_000, "number of schedules")
	workers := flag.Int("workers", runtime.GOMAXPROCS(0), "number of schedules to run in parallel")
	path := flag.String("state", "", "file that stores the progress and totals; empty for none")
	resume := flag.Bool("resume", false, "resume from the state file")
	fast := flag.Bool("fast", false, "run the schedules with fast failover")
	flag.Parse()
	options := sim.OptionsForSeed
	if *fast {
		options = sim.FastOptionsForSeed
	}
	debug.SetGCPercent(400) // each run allocates little and briefly, so collect garbage less often
	if err := soak(*from, *count, *workers, *path, *resume, options); err != nil {
		fmt.Fprintln(os.Stderr, "soak:", err)
		os.Exit(1)
	}
}

func soak(from, count uint64, workers int, path string, resume bool, options func(uint64) sim.Options) error {
	s := state{From: from, Next: from}
	if resume {
		if err := s.load(path); err != nil {
			return err
		}
	}
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, os.Interrupt)
	lastReport := time.Now()
	for end := s.From + count; s.Next < end; {
		n, begin := min(blockSize, end-s.Next), time.Now()
		stats, failures := sim.SweepSeeds(s.Next, n, workers, options)
		if len(failures) > 0 {
			for _, f := range failures {
				test := "TestSchedules"
				if options(f.Seed).FastFailover {
					test = "TestFastFailoverSchedules"
				}
				fmt.Printf("VIOLATION %v\n  replay: go test ./ha/sim -run %s -ha.schedules=1 -ha.seed=%d\n", f.Err, test, f.Seed)
			}
			return fmt.Errorf("%d violations in seeds %d..%d, after %d schedules without a violation", len(failures), s.Next, s.Next+n-1, s.Next-s.From)
		}
		s.Stats.Add(stats)
		s.Next += n
		s.Busy += time.Since(begin)
		if err := s.save(path); err != nil {
			return err
		}
		if time.Since(lastReport) > 20*time.Second {
			lastReport = time.Now()
			fmt.Printf("%d of %d schedules, %.0f/s\n", s.Next-s.From, count, float64(s.Next-s.From)/s.Busy.Seconds())
		}
		select {
		case <-stop:
			s.print()
			return errors.New("interrupted; continue with -resume")
		default:
		}
	}
	s.print()
	return nil
}

func (s *state) print() {
	fmt.Printf("seeds %d..%d in %v, %.0f schedules/s\n%s", s.From, s.Next-1, s.Busy.Round(time.Second),
		float64(s.Next-s.From)/s.Busy.Seconds(), s.Stats.Summary(0))
}

func (s *state) load(path string) error {
	data, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = json.Unmarshal(data, s)
	}
	if err != nil {
		return fmt.Errorf("resume from the state file: %w; remove it to start over", err)
	}
	return nil
}

func (s *state) save(path string) error {
	if path == "" {
		return nil
	}
	data, err := json.MarshalIndent(s, "", "\t")
	if err != nil {
		return fmt.Errorf("save the state file: %w", err)
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return fmt.Errorf("save the state file: %w", err)
	}
	if err := os.WriteFile(path+".new", data, 0o644); err != nil {
		return fmt.Errorf("save the state file: %w", err)
	}
	if err := os.Rename(path+".new", path); err != nil {
		return fmt.Errorf("save the state file: %w", err)
	}
	return nil
}
