package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"vmctl/packaging/bench/samples"
	"vmctl/packaging/lab"
)

func main() {
	samples.RunMain("bench", run)
}

func run(ctx context.Context) error {
	root, err := os.Getwd()
	if err != nil {
		return err
	}
	binary, files, err := lab.BuildVmctlAndGuest(ctx, root, filepath.Join(root, "dist"))
	if err != nil {
		return err
	}
	table, err := measureIdle(ctx, binary, files)
	if err != nil {
		return err
	}
	fmt.Print(table)
	return os.WriteFile(filepath.Join(root, "docs", "benchmarks", "idle.md"), []byte(table), 0o644)
}

// inLab runs measure in a new lab and then closes the lab.
func inLab(ctx context.Context, binary string, measure func(*lab.Lab) error) error {
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return err
	}
	return errors.Join(measure(l), l.Close())
}
