package audit

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/user"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
)

// origin is a caller, and how the call reached this agent.
type origin struct {
	api.Caller
	peer string // the node that forwarded the call; empty: none did
}

// String is the subject of an event.
func (o origin) String() string {
	var also []string
	if o.SudoUser != "" {
		also = append(also, "sudo user "+o.SudoUser)
	}
	if o.Login != "" && o.Login != o.SudoUser {
		also = append(also, "logged in as "+o.Login)
	}
	switch {
	case o.User == "" && o.peer != "": // an older agent does not name its users
		return "node " + o.peer + " or one of its users"
	case o.User == "":
		return "the agent"
	case len(also) > 0:
		return o.User + " (" + strings.Join(also, ", ") + ")"
	}
	return o.User
}

// from says where the caller is.
func (o origin) from() string {
	switch {
	case o.User == "":
		return ""
	case o.Address != "" && o.peer != "":
		return " from " + o.Address + " through node " + o.peer
	case o.Address != "":
		return " from " + o.Address
	case o.peer != "":
		return " on node " + o.peer
	}
	return " on this host"
}

// source is what rate limits count by. A client chooses its port and its sudo user.
func (o origin) source() string {
	host, _, _ := net.SplitHostPort(o.Address)
	return strings.TrimSpace(o.User + " " + host + " " + o.peer)
}

func (o origin) detail() (pairs []string) {
	for _, p := range [][2]string{{"user", o.User}, {"sudo_user", o.SudoUser}, {"login_user", o.Login}, {"address", o.Address}, {"forwarded_by", o.peer}} {
		if p[1] != "" {
			pairs = append(pairs, p[0], p[1])
		}
	}
	return pairs
}

func claimed(r *http.Request) api.Caller {
	c := api.ClaimedCaller(r.Header)
	return api.Caller{User: clean(c.User, mostName), SudoUser: clean(c.SudoUser, mostName), Login: clean(c.Login, mostName), Address: clean(c.Address, mostName)}
}

type credentialsKey struct{}

// ConnContext is for the http.Server of the agent's socket. It asks the kernel who has connected.
func ConnContext(ctx context.Context, conn net.Conn) context.Context {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return ctx
	}
	if raw, err := socket.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { // without credentials the caller is "unknown"
			if cred, err := unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED); err == nil {
				ctx = context.WithValue(ctx, credentialsKey{}, cred)
			}
		})
	}
	return ctx
}

// localCaller identifies a client of the agent's socket. The console is such a client, in the
// agent's own process, and has authenticated the user that it names.
func localCaller(r *http.Request) api.Caller {
	claim := claimed(r)
	cred, ok := r.Context().Value(credentialsKey{}).(*unix.Ucred)
	if !ok {
		return api.Caller{User: "unknown", SudoUser: claim.SudoUser}
	}
	if int(cred.Pid) == os.Getpid() {
		return claim
	}
	c := api.Caller{User: userName(cred.Uid), SudoUser: claim.SudoUser}
	const unset = 1<<32 - 1
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/loginuid", cred.Pid)) // not every kernel has it
	if uid, err := strconv.ParseUint(string(text), 10, 32); err == nil && uid != unset && uint32(uid) != cred.Uid {
		c.Login = userName(uint32(uid))
	}
	return c
}

// userName returns the name of a user of this host, or "uid N".
func userName(uid uint32) string {
	id := strconv.FormatUint(uint64(uid), 10)
	if u, err := user.LookupId(id); err == nil {
		return u.Username
	}
	return "uid " + id
}
