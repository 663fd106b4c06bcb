package tpmrelay

import (
	"bytes"
	"context"
	"encoding/binary"
	"net"
	"os"
	"time"

	"vmctl/vm/wait"
)

// A commit is a command on whose permanent effect a guest relies. TPM 2.0 numbers them in one range: those that change an NV
// index, a persistent object, a seed or an authorization, and TPM2_CreatePrimary, which reveals a seed. Other commands change
// only counters. They do not wait for the replica, because firmware gives some of them less than a second.
const (
	firstCommit = 0x11f // TPM2_NV_UndefineSpaceSpecial
	lastCommit  = 0x13b // TPM2_NV_ChangeAuth

	commandCodeOffset = 6
)

const (
	// replicationTimeout outlasts a default lease. Without a limit, a reset during a commit would hang: QEMU then waits for the
	// response, and the agent for QEMU.
	replicationTimeout      = 5 * time.Second
	replicationPollInterval = 5 * time.Millisecond
)

func isCommit(command []byte) bool {
	if len(command) < commandCodeOffset+4 {
		return false
	}

	code := binary.BigEndian.Uint32(command[commandCodeOffset:])
	return code >= firstCommit && code <= lastCommit
}

// forwardCommands copies the guest's commands, of which QEMU sends one at a time.
func (r *Relay) forwardCommands(swtpm, qemu net.Conn) error {
	buffer := make([]byte, bufferSize)
	for {
		n, err := qemu.Read(buffer)
		if err != nil {
			return err
		}

		r.isCommit.Store(isCommit(buffer[:n]))
		_, err = swtpm.Write(buffer[:n])
		if err != nil {
			return err
		}
	}
}

// awaitReplication returns when the agent has replicated the durable state, or no longer wants responses held.
func (r *Relay) awaitReplication(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, replicationTimeout)
	defer cancel()

	for r.mustHold() {
		if !wait.Sleep(ctx, replicationPollInterval) {
			r.log.Warn("the guest gets a response of its TPM, although the replica may lack that change")
			return
		}
	}
}

func (r *Relay) mustHold() bool {
	_, err := os.Stat(r.config.HoldMarker)
	if err != nil {
		return false
	}

	state, _ := os.ReadFile(r.config.DurableState) // a TPM without a state has nothing to lose
	replicated, _ := os.ReadFile(r.config.ReplicatedState)
	return !bytes.HasSuffix(replicated, state)
}
