package api

import (
	"context"
	"encoding/json"
	"net/http"
	"net/url"

	"vmctl/vm/parse"
	"vmctl/vm/redact"
)

// callerHeader carries a Caller. An agent believes it from its own console and from its peer;
// from anybody else it takes only the sudo user.
const callerHeader = "Vmctl-Caller"

// Caller is who asks for a change.
type Caller struct {
	User     string // an account of the host or of the console; empty: an agent
	SudoUser string // who ran sudo or doas, by the command's environment
	Login    string // who logged in to the host, by the kernel, if that is another user
	Address  string // of a client of the console; empty: the agent's socket
}

type callerKey struct{}

// WithCaller returns a context whose API calls are made in the name of the caller.
func WithCaller(ctx context.Context, c Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

// SetCaller names the caller of ctx, if it has one, in the header of a request.
func SetCaller(ctx context.Context, header http.Header) {
	if c, ok := ctx.Value(callerKey{}).(Caller); ok {
		c.set(header)
	}
}

func (c Caller) set(header http.Header) {
	if header.Del(callerHeader); c != (Caller{}) {
		header.Set(callerHeader, url.Values{"user": {c.User}, "sudo": {c.SudoUser}, "login": {c.Login}, "address": {c.Address}}.Encode())
	}
}

// ClaimedCaller returns the caller that a request names. Nothing has verified it.
func ClaimedCaller(header http.Header) Caller {
	v, _ := url.ParseQuery(header.Get(callerHeader)) // the fields that can be read will do
	return Caller{User: v.Get("user"), SudoUser: v.Get("sudo"), Login: v.Get("login"), Address: v.Get("address")}
}

// MarshalJSON keeps secrets out of every error that an agent sends, and bounds its length.
func (e *Error) MarshalJSON() ([]byte, error) {
	type plain Error
	return json.Marshal(plain{e.Code, parse.Shorten(redact.Text(e.Message), maxMessage), parse.Shorten(redact.Text(e.Hint), maxMessage)})
}
