package engine

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/native"
)

// site is the lab of one part.
type site struct {
	*testbed.Testbed
	kernel  string
	samples []sample
}

// networkScript selects the usual congestion control, and adds the network of nbdAddress.
const networkScript = `ip -n "$1" route replace 10.77.0.0/24 dev br0 congctl cubic
ip -n "$1" address add "$2/24" dev br0
ip -n "$1" route replace 10.77.1.0/24 dev br0 congctl cubic quickack 1`

// driveScript puts a host's files on a loop device with direct I/O, which counts that host's writes alone. The drives
// of package lab go through FUSE, which would be the bottleneck.
const driveScript = `truncate -s 200G "$1.drive"
mkfs.ext4 -q -T largefile4 -J size=128 -E lazy_itable_init=0 "$1.drive"
mkdir -p "$1"
mount -o loop "$1.drive" "$1"
losetup --direct-io=on "$(findmnt -no SOURCE "$1")"
mkdir "$1/r"
mount -t tmpfs -o size=64m,mode=755 run "$1/r"`

func startSite(ctx context.Context, binary string, hasDrives bool) (*site, error) {
	s := &site{}
	prepare := func(l *lab.Lab) (err error) {
		s.kernel, err = native.Build(ctx, l.Dir)
		for _, h := range l.Nodes() {
			err = errors.Join(err, shell(ctx, networkScript, h.NetNamespace(), nbdAddress(h)))
			if hasDrives {
				err = errors.Join(err, shell(ctx, driveScript, h.Dir()))
			}
		}
		return err
	}

	var err error
	s.Testbed, err = testbed.Setup{Vmctl: binary, GuestRAM: 3 * giB, Prepare: prepare}.Start(ctx)
	return s, err
}

// nbdAddress returns a host's address without delayed ACKs, which would stall QEMU's NBD for 40 ms at a time.
func nbdAddress(h *lab.Host) string {
	return strings.Replace(h.Addr, "10.77.0.", "10.77.1.", 1)
}

func (s *site) record(measure string, value float64) {
	fmt.Printf("%s: %.2f\n", measure, value)
	s.samples = append(s.samples, sample{measure: measure, value: value})
}

func (s *site) compare(measure string, value float64, peer string, peerFigure float64) {
	fmt.Printf("%s: %.2f; %s: %.2f; ratio %.2f\n", measure, value, peer, peerFigure, value/peerFigure)
	s.samples = append(s.samples, sample{measure, value, peer, peerFigure})
}

// protectedGuest starts a small guest with a raw disk.
func (s *site) protectedGuest(ctx context.Context, name, level string, diskSize int64, flags ...string) (*native.Managed, error) {
	flags = append(flags, "--memory", "64M", "--disk", fmt.Sprintf("%dM,format=raw", diskSize/miB))
	guest, err := native.Create(ctx, s.Lab, s.kernel, name, flags...)
	if err != nil {
		return nil, err
	}
	return guest, protect(ctx, guest, level)
}

func (s *site) syncDrives(ctx context.Context) error {
	return shell(ctx, `sync -f "$@"`, s.A.Dir(), s.B.Dir())
}

// spawn starts a program on a host. It runs until stop is called, or the site is closed.
func (s *site) spawn(h *lab.Host, command ...string) (stop func(), err error) {
	process := exec.Command("nsenter", append([]string{"--net=/run/netns/" + h.NetNamespace()}, command...)...)
	process.Stderr = os.Stderr
	err = process.Start()
	if err != nil {
		return nil, err
	}

	stop = func() {
		_ = process.Process.Kill() // it may have exited
		_ = process.Wait()
	}
	s.OnClose(func() error {
		stop()
		return nil
	})
	return stop, nil
}

// shell runs a script until its first failure, and discards its standard output.
func shell(ctx context.Context, script string, args ...string) error {
	var messages strings.Builder
	command := exec.CommandContext(ctx, "sh", append([]string{"-ec", script, "sh"}, args...)...)
	command.Stderr = &messages

	err := command.Run()
	if err != nil {
		return fmt.Errorf("run %q with %q: %w: %s", script, args, err, &messages)
	}
	return nil
}
