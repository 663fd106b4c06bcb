package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"

	"vmctl/packaging/lab"
)

// inNamespaceEnv is the environment variable that is set once this program runs in its private
// network namespace.
const inNamespaceEnv = "VMCTL_BENCH_WITNESS"

var (
	pairs  = flag.String("pairs", "1,10,100,1000", "comma-separated numbers of pairs, one measurement each")
	window = flag.Duration("time", 30*time.Second, "how long to measure the witness after it has settled")
	cores  = flag.Int("cores", 100, "number of pairs with real lease cores; the others send steady-state heartbeats")
	guests = flag.Int("guests", 3, "guests per pair")
	binary = flag.String("binary", "", "vmctl binary to measure instead of building this tree")
	out    = flag.String("out", "docs/benchmarks/witness.md", "path of the report, or - for none")
)

func main() {
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	run := measureAll
	if os.Getenv(inNamespaceEnv) == "" {
		run = reexecInNamespace
	}
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

// reexecInNamespace builds vmctl if necessary and reruns this program in a new network namespace.
func reexecInNamespace(ctx context.Context) error {
	args := os.Args[1:]
	if *binary == "" {
		root, err := os.Getwd()
		if err != nil {
			return err
		}
		built, err := lab.BuildVmctl(ctx, root, filepath.Join(root, "dist"))
		if err != nil {
			return err
		}
		args = append([]string{"-binary", built}, args...)
	}
	self, err := os.Executable()
	if err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, self, args...)
	cmd.Env = append(os.Environ(), inNamespaceEnv+"=1")
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGTERM}
	return cmd.Run()
}

func measureAll(ctx context.Context) error {
	loopback, err := netlink.LinkByName("lo")
	if err == nil {
		err = netlink.LinkSetUp(loopback)
	}
	if err != nil {
		return fmt.Errorf("bring the loopback up: %w", err)
	}
	var rows strings.Builder
	for text := range strings.SplitSeq(*pairs, ",") {
		n, err := strconv.Atoi(text)
		if err != nil || n < 1 {
			return errors.New("-pairs is not a list of numbers")
		}
		res, err := measure(ctx, n)
		if err != nil {
			return err
		}
		fmt.Print(res)
		rows.WriteString(res.row())
	}
	table := heading() + rows.String() + notes
	if *out == "-" {
		return nil
	}
	return os.WriteFile(*out, []byte(table), 0o644)
}
