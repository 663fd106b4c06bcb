package ptrace

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"

	"golang.org/x/sys/unix"
)

// Check returns an error unless this process can use ReplaceFD on a QEMU, which is not its descendant.
func Check() error {
	var capabilities [2]unix.CapUserData
	err := unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &capabilities[0])
	if err != nil {
		return os.NewSyscallError("capget", err)
	}

	scope, _ := os.ReadFile("/proc/sys/kernel/yama/ptrace_scope") // a kernel without Yama has no such file
	err = checkYama(strings.TrimSpace(string(scope)), capabilities[0].Effective&(1<<unix.CAP_SYS_PTRACE) != 0)
	if err != nil {
		return err
	}
	return tryOnChild()
}

// checkYama is needed besides tryOnChild, because scope 1 lets everybody trace a child.
func checkYama(scope string, hasCapability bool) error {
	switch {
	case scope == "3":
		return errors.New("kernel.yama.ptrace_scope is 3")
	case (scope == "1" || scope == "2") && !hasCapability:
		return fmt.Errorf("kernel.yama.ptrace_scope is %s, and this process lacks CAP_SYS_PTRACE", scope)
	}
	return nil
}

// tryOnChild finds what a seccomp filter or a security module forbids.
func tryOnChild() error {
	child := exec.Command("cat")
	input, err := child.StdinPipe()
	if err != nil {
		return err
	}
	output, err := child.StdoutPipe()
	if err != nil {
		return err
	}
	err = child.Start()
	if err != nil {
		return err
	}

	// The echo shows that the kernel has finished loading the program.
	_, err = input.Write([]byte{0})
	if err == nil {
		_, err = io.ReadFull(output, make([]byte, 1))
	}
	if err == nil {
		err = ReplaceFD(child.Process.Pid, unix.Stderr, unix.Stdout)
	}
	return errors.Join(err, input.Close(), child.Wait())
}
