package api

import (
	"context"
	"net/http"
	"net/url"
)

// callerHeader is the HTTP header that says on whose behalf a request is made (a Caller). An agent
// trusts the whole header if its own web console or another node sent it. From any other client it
// accepts only Caller.SudoUser.
const callerHeader = "Vmctl-Caller"

// Caller identifies who requested a change.
type Caller struct {
	User     string // Unix user or web console account; empty if an agent makes the call itself
	SudoUser string // user who ran sudo or doas, taken from the command's environment
	Login    string // user of the login session (the kernel's loginuid), if different from User
	Address  string // address of a web console client; empty for the agent's socket
}

type callerKey struct{}

// WithCaller returns a context whose API calls are made on behalf of c.
func WithCaller(ctx context.Context, c Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

// SetCaller adds the caller stored in ctx, if any, to a request header.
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

// ClaimedCaller returns the caller that a request header names. The result is not verified.
func ClaimedCaller(header http.Header) Caller {
	v, _ := url.ParseQuery(header.Get(callerHeader)) // if the header is malformed, use the fields that could be parsed
	return Caller{User: v.Get("user"), SudoUser: v.Get("sudo"), Login: v.Get("login"), Address: v.Get("address")}
}
