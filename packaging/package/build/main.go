package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"strings"

	packages "vmctl/packaging/package"
)

func main() {
	version := flag.String("version", "", "`version`, such as 1.2.3; default: from node/version/VERSION and the commit")
	out := flag.String("out", "dist", "output `directory` for the packages")
	witness := flag.String("witness", strings.Join(packages.WitnessArchitectures, " "), "`architectures` of the witness")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	err := run(ctx, *version, *out, strings.Fields(*witness))
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "build packages:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, version, out string, witnessArchitectures []string) error {
	root, err := packages.FindModuleRoot()
	if err != nil {
		return err
	}
	built, err := packages.Build(ctx, packages.BuildOptions{ModuleRoot: root, Version: version, OutputDir: out, Log: os.Stderr})
	if err != nil {
		return err
	}
	fmt.Printf("%s\n%s\n", built.Deb, built.RPM)
	for _, architecture := range witnessArchitectures {
		// The directory keeps these packages apart from vmctl-*.rpm, with which they conflict.
		options := packages.BuildOptions{ModuleRoot: root, Version: version, OutputDir: filepath.Join(out, "witness"), Log: os.Stderr}
		built, err := packages.BuildWitness(ctx, options, architecture)
		if err != nil {
			return err
		}
		fmt.Printf("%s\n%s\n%s\n", built.Deb, built.RPM, built.Binary)
	}
	return nil
}
