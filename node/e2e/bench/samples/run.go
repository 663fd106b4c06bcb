package samples

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
)

// Main calls run with a context that SIGINT and SIGTERM cancel. If run fails, Main prints the error
// and exits with status 1.
func Main(name string, run func(context.Context) error) {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, name+":", err)
		os.Exit(1)
	}
}

// cacheDir holds one samples file per report.
const dir = ".cache/bench"

// Measure calls measure with the path of the samples file, which is first removed unless
// keepExisting is set. It then renders all samples with report, prints the result and writes it to
// out + ".md". If measure fails, the report is still written from any samples collected so far.
func Measure[S any](out string, more bool, measure func(raw string) error, report func([]S) string) error {
	raw := filepath.Join(dir, filepath.Base(out)+".jsonl")
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return fmt.Errorf("make the directory of samples: %w", err)
	}
	if !more {
		if err := os.RemoveAll(raw); err != nil {
			return err
		}
	}
	err := measure(raw)
	all, failed := Read[S](raw)
	if err = errors.Join(err, failed); err != nil && len(all) == 0 {
		return err
	}
	page := report(all)
	fmt.Print(page)
	return errors.Join(err, os.WriteFile(out+".md", []byte(page), 0o644))
}
