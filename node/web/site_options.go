package web

import (
	"net"
	"net/netip"
	"os"

	"vmctl/node/api"
)

// The keys of Server.Options. A host with neither follows the other hosts.
const (
	optionsKey  = "served"
	disabledKey = "disabled"
)

// OwnOptions returns the options with which the user has enabled this host's console, or nil.
func (s *Server) OwnOptions() (*api.ConsoleOptions, error) { return s.Options.Get(optionsKey) }

// WasDisabled reports whether the user has ever disabled this host's console, after which it no longer follows the other hosts.
func (s *Server) WasDisabled() (bool, error) {
	mark, err := s.Options.Get(disabledKey)
	return mark != nil, err
}

// ConsoleSettings implements api.AccessManager.
func (s *Server) ConsoleSettings() (api.ConsoleSettings, error) {
	options, isEnabled, err := s.wantedOptions()
	if err != nil || isEnabled {
		return api.ConsoleSettings{ConsoleOptions: options}, err
	}

	isDisabled, err := s.WasDisabled()
	return api.ConsoleSettings{Disabled: isDisabled}, err
}

// wantedOptions returns how the console is to be served, if at all.
func (s *Server) wantedOptions() (_ api.ConsoleOptions, isEnabled bool, _ error) {
	all, err := s.Options.All()
	own, isEnabled := all[optionsKey]
	_, isDisabled := all[disabledKey]
	if err != nil || isEnabled || isDisabled || s.SiteOptions == nil {
		return own, isEnabled, err
	}

	for _, theirs := range s.SiteOptions() {
		listen, ok := counterpart(theirs.Listen, s.Host, localPrefixes)
		if !ok {
			continue
		}

		theirs.Listen = listen
		if _, err := os.Stat(theirs.Certificate); err != nil {
			theirs.Certificate, theirs.Key = "", ""
		}
		return theirs, true, nil
	}
	return own, false, nil
}

// counterpart translates the address of another host's console. The result is never open to more networks than the original.
func counterpart(listen, ownHost string, ownPrefixes func() []netip.Prefix) (_ string, ok bool) {
	host, port, _ := net.SplitHostPort(listen)
	theirs, err := netip.ParseAddr(host)
	switch {
	case host == "" || theirs.IsUnspecified():
		return listen, true
	case host == "localhost" || theirs.IsLoopback(): // it is for a proxy or a tunnel on that host
		return "", false
	case err != nil:
		isSpecific := ownHost != "" && !net.ParseIP(ownHost).IsUnspecified()
		return net.JoinHostPort(ownHost, port), isSpecific
	}

	for _, prefix := range ownPrefixes() {
		if prefix.Contains(theirs) {
			return net.JoinHostPort(prefix.Addr().String(), port), true
		}
	}
	return "", false
}

// localPrefixes returns this host's addresses with the lengths of their subnets.
func localPrefixes() (prefixes []netip.Prefix) {
	addrs, _ := net.InterfaceAddrs() // without them, the console stays off
	for _, addr := range addrs {
		prefix, err := netip.ParsePrefix(addr.String())
		if err == nil {
			prefixes = append(prefixes, prefix)
		}
	}
	return prefixes
}
