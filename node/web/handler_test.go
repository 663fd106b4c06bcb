package web

import (
	"net/http"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"vmctl/node/api"
)

func TestEveryCallNeedsItsRole(t *testing.T) {
	var passed atomic.Int32
	s := newSite(t, func(http.ResponseWriter, *http.Request) { passed.Add(1) })
	callers := map[api.AccountRole]http.Header{"": nil, api.Look: s.token(api.Look), api.Operate: s.token(api.Operate), api.Administer: s.token(api.Administer)}
	s.SourceOfToken = func(token string) string { return map[string]string{"of-leeds": "leeds"}[token] }
	callers[api.Replicate] = http.Header{"Authorization": {"Bearer of-leeds"}}
	rank := map[api.AccountRole]int{api.Look: 1, api.Operate: 2, api.Administer: 3}
	for _, call := range api.Routes() {
		if call.Role == api.Look && !strings.HasPrefix(call.Pattern, "GET ") {
			t.Errorf("the viewer role may call %s, which is not a GET", call.Pattern)
		}
		for role, header := range callers {
			status, reaches := http.StatusOK, int32(1)
			if role == "" {
				status, reaches = http.StatusUnauthorized, 0
			} else if rank[role] < rank[call.Role] || (role == api.Replicate) != (call.Role == api.Replicate) {
				status, reaches = http.StatusForbidden, 0
			}
			s.want(status, regexp.MustCompile(`{\w+}`).ReplaceAllString(call.Pattern, "x"), "", header)
			if n := passed.Swap(0); n != reaches {
				t.Errorf("%s as %q has reached the agent %d times", call.Pattern, role, n)
			}
		}
	}
	s.want(http.StatusNotFound, "POST /v1/not-listed", "", callers[api.Administer])
	s.want(http.StatusForbidden, "GET /lines/x/serial", "", callers[api.Look])
	s.want(http.StatusForbidden, "GET /lines/x/screen", "", callers[api.Look])
	s.want(http.StatusForbidden, "GET /lines/x/serial", "", callers[api.Replicate])
	if passed.Load() != 0 {
		t.Error("a refused request reached the agent")
	}
}

func TestLinkLogsInOnce(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	session := s.session()
	s.want(http.StatusUnauthorized, "POST /session", s.linkLoginBody(), nil)
	s.want(http.StatusOK, "GET /v1/accounts", "", session)
	s.want(http.StatusOK, "DELETE /session", "", session)
	s.want(http.StatusUnauthorized, "GET /v1/accounts", "", session)
}

func TestAttemptsAreLimited(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	s.want(http.StatusBadRequest, "POST /session", `{"name":"`+strings.Repeat("a", 5000)+`"}`, nil)
	for range 10 {
		s.want(http.StatusUnauthorized, "POST /session", `{"name":"anna","secret":"a guess"}`, nil)
	}
	_, header := s.want(http.StatusTooManyRequests, "POST /session", `{"name":"anna","secret":"a guess"}`, http.Header{"X-Forwarded-For": {"192.0.2.7"}})
	if after := header.Get("Retry-After"); after != "300" {
		t.Errorf("Retry-After: %q", after)
	}
	s.session() // a login link still works during the lockout
}

func TestOtherOriginsAreRefused(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	session := s.session()
	for _, test := range []struct {
		name, value string
		status      int
	}{
		{"Sec-Fetch-Site", "same-origin", http.StatusOK}, {"Origin", s.url, http.StatusOK},
		{"Sec-Fetch-Site", "same-site", http.StatusForbidden}, {"Sec-Fetch-Site", "cross-site", http.StatusForbidden},
		{"Origin", "https://127.0.0.1:1", http.StatusForbidden},
	} {
		header := session.Clone()
		header.Set(test.name, test.value)
		if _, responseHeader := s.want(test.status, "POST /v1/vms/x/kill", "", header); responseHeader.Get("Access-Control-Allow-Origin") != "" {
			t.Error("the response allows cross-origin reads")
		}
	}
}

func TestEveryResponseHasSecurityHeaders(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	token := s.token(api.Operate)
	for _, call := range []string{"GET /", "GET /main.js", "GET /nothing", "GET /v1/vms/x/logs", "GET /v1/accounts", "GET /openapi.json"} {
		header := s.open(call, "", token).Header
		for _, rule := range []string{"default-src 'none';", "script-src 'self';", "connect-src 'self';", "frame-ancestors 'none'"} {
			if !strings.Contains(header.Get("Content-Security-Policy"), rule) {
				t.Errorf("%s lacks %s", call, rule)
			}
		}
		if header.Get("X-Content-Type-Options") != "nosniff" || header.Get("Cache-Control") != "no-store" {
			t.Errorf("%s: %v", call, header)
		}
	}
}
