package lab

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// AnswerLines acts as a serial device: it answers each line with name, a colon and that line, until the line closes.
func AnswerLines(line io.ReadWriter, name string) {
	for lines := bufio.NewScanner(line); lines.Scan(); {
		fmt.Fprintf(line, "%s:%s\n", name, strings.TrimSpace(lines.Text()))
	}
}

// PlugSerialDevice creates a pseudo-terminal behind the symlink path, which runs AnswerLines.
func PlugSerialDevice(path, name string) (unplug func(), err error) {
	fd, err := unix.Open("/dev/ptmx", unix.O_RDWR|unix.O_NOCTTY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	master := os.NewFile(uintptr(fd), "ptmx")
	number, err := unix.IoctlGetInt(fd, unix.TIOCGPTN)
	if err = errors.Join(err, unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0), os.Symlink(fmt.Sprint("/dev/pts/", number), path)); err != nil {
		return nil, errors.Join(err, master.Close())
	}
	slave, err := os.OpenFile(path, os.O_RDWR|unix.O_NOCTTY, 0) // reads of the master fail while no slave is open
	if err != nil {
		return nil, errors.Join(err, master.Close())
	}
	done := make(chan struct{})
	go func() { defer close(done); AnswerLines(master, name) }()
	return func() { _ = errors.Join(os.Remove(path), master.Close(), slave.Close()); <-done }, nil
}

// AwaitAnswerFrom waits until the device on one of the guest's ttys is the one that AnswerLines runs under name.
func (s *SerialShellGuest) AwaitAnswerFrom(ctx context.Context, tty, name string) error {
	return s.WaitForOutput(ctx, `(t=`+tty+`; [ -c $t ] && exec 3<>$t && stty raw -echo clocal <&3 && echo hi >&3 && read -t 2 r <&3 && echo $r)`, name+":hi")
}
