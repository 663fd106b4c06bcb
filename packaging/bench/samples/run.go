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

// RunMain calls run with a context that SIGINT and SIGTERM cancel. If run fails, RunMain prints the
// error and exits with status 1.
func RunMain(program string, run func(context.Context) error) {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, program+":", err)
		os.Exit(1)
	}
}

// cacheDir holds one samples file per report.
const cacheDir = ".cache/bench"

// MeasureAndReport calls measure with the path of the samples file, which is first removed unless
// keepExisting is set. It then renders all samples with report, prints the result and writes it to
// reportBase + ".md". If measure fails, the report is still written from any samples collected so
// far.
func MeasureAndReport[S any](reportBase string, keepExisting bool, measure func(samplesPath string) error, report func([]S) string) error {
	samplesPath := filepath.Join(cacheDir, filepath.Base(reportBase)+".jsonl")
	if err := os.MkdirAll(cacheDir, 0o755); err != nil {
		return fmt.Errorf("create the samples directory: %w", err)
	}
	if !keepExisting {
		if err := os.RemoveAll(samplesPath); err != nil {
			return err
		}
	}
	err := measure(samplesPath)
	all, readErr := ReadFile[S](samplesPath)
	if err = errors.Join(err, readErr); err != nil && len(all) == 0 {
		return err
	}
	page := report(all)
	fmt.Print(page)
	return errors.Join(err, os.WriteFile(reportBase+".md", []byte(page), 0o644))
}
