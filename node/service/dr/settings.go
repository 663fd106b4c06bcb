package dr

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/node/remote"
	"vmctl/node/service"
	"vmctl/vm/specs"
)

const (
	tokenPrefix     = "vmctl_dr_"
	defaultKeepDays = 30
	maxKeepDays     = 3660
	minLimit        = 64 * specs.MiB
	maxSites        = 256
	maxMappings     = 256
)

var (
	siteName    = regexp.MustCompile(`^[a-z0-9][a-z0-9-]{0,39}$`)
	networkName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,14}$`)
)

func errNoSite(name string) error {
	return api.Errorf(api.NotFound, "no site is named %.70q", name).WithHint("`vmctl dr site ls` lists them.")
}

func hashToken(token string) string { return fmt.Sprintf("%x", sha256.Sum256([]byte(token))) }

// SourceOfToken returns the name of the source that has a token, or "".
func (s *Service) SourceOfToken(token string) string {
	if !strings.HasPrefix(token, tokenPrefix) {
		return ""
	}
	sources, _ := s.sources.All() // on error, no token is valid
	hash := hashToken(token)
	for name, source := range sources {
		if source.TokenHash == hash {
			return name
		}
	}
	return ""
}

// lookUpName returns the settings of a site that is about to be added or changed.
func (s *Service) lookUpName(attempt, name string, isSource bool) (standing, error) {
	if !siteName.MatchString(name) {
		return standing{}, api.Errorf(api.Usage, "site name %.70q: use 1 to 40 of a-z, 0-9 and '-'", name)
	}
	st, err := s.claims.withSite(standing{}, name)
	sites, _ := s.sites.All() // withSite has read the same table
	sources, _ := s.sources.All()
	switch {
	case err != nil:
		return st, err
	case isSource && st.site != nil || !isSource && st.source != nil:
		return st, api.Errorf(api.Conflict, "%s: a site of that name replicates in the other direction", attempt).WithHint("Give this direction another name.")
	case st.site == nil && st.source == nil && len(sites)+len(sources) >= maxSites:
		return st, api.Errorf(api.Conflict, "%s: the limit of %d sites is reached", attempt, maxSites)
	}
	return st, nil
}

func (s *Service) checkMapping(m offsite.Mapping) error {
	if len(m.Networks)+len(m.Pools) > maxMappings {
		return api.Errorf(api.Usage, "a site has at most %d mappings", maxMappings)
	}
	for from, to := range m.Networks {
		if !networkName.MatchString(from) || !networkName.MatchString(to) {
			return api.Errorf(api.Usage, "%.40q=%.40q does not map a bridge, a tap or a private network", from, to)
		}
	}
	for _, pool := range m.Pools {
		if pool != specs.LocalPool && !s.Pools.Has(pool) {
			return api.Errorf(api.NotFound, "node %s has no pool %.70q", s.Node, pool).WithHint("`vmctl pool ls` lists them.")
		}
	}
	return nil
}

// withEntries returns a mapping with changes. An empty value removes an entry.
func withEntries(mapping, changes map[string]string) map[string]string {
	all := map[string]string{}
	maps.Copy(all, mapping)
	maps.Copy(all, changes)
	if maps.DeleteFunc(all, func(_, to string) bool { return to == "" }); len(all) == 0 {
		return nil
	}
	return all
}

// Accept implements api.DisasterRecovery.
func (s *Service) Accept(ctx context.Context, name string, o api.DRAcceptOptions) (api.DRSource, error) {
	attempt := "accept site " + name
	st, err := s.lookUpName(attempt, name, true)
	if err != nil {
		return api.DRSource{}, err
	}
	var before records.DRSource
	next := records.DRSource{Node: s.Node, Pool: s.Pools.OrDefault(o.Pool), KeepDays: defaultKeepDays}
	if st.source != nil {
		before, next = *st.source, *st.source
	} else {
		next = s.recallSettings(ctx, name, next)
	}
	if next.Node != s.Node && !s.Peers.IsMember(next.Node) { // its points have gone with it
		next.Node, next.Pool = s.Node, s.Pools.OrDefault(o.Pool)
	}
	next.Networks, next.Pools, next.KeepDays = withEntries(next.Networks, o.Networks), withEntries(next.Pools, o.Pools), cmp.Or(o.KeepDays, next.KeepDays)
	if o.LimitBytes != nil {
		next.Limit = *o.LimitBytes
	}
	switch {
	case o.Pool != "" && o.Pool != next.Pool:
		err = api.Errorf(api.Conflict, "its points are in pool %s, and cannot move", next.Pool)
	case s.Pools.HoldsOnlyRaw(next.Pool):
		err = api.Errorf(api.Usage, "pool %s is not a directory", next.Pool).WithHint("Name one with --pool.")
	case next.Limit != 0 && next.Limit < int64(minLimit):
		err = api.Errorf(api.Usage, "limit: use %v or more, or 0 for none", minLimit)
	case next.KeepDays < 1 || next.KeepDays > maxKeepDays:
		err = api.Errorf(api.Usage, "the days to keep: use 1 to %d", maxKeepDays)
	default:
		err = cmp.Or(s.checkMapping(offsite.Mapping{Networks: next.Networks, Pools: next.Pools}), s.Peers.CheckSettingsWritable(ctx))
	}
	if err == nil {
		err = s.inboxes.create(ctx, name, next)
	}
	if err == nil && before.Node != next.Node {
		err = s.recallGuests(ctx, name, next)
	}
	var token string
	if st.source == nil || next.TokenHash == "" || o.NewToken { // a host takes no token into its next cluster
		token = tokenPrefix + rand.Text()
		next.TokenHash = hashToken(token)
	}
	if err == nil {
		err = s.sources.Replace(name, before, &next)
	}
	if err != nil {
		return api.DRSource{}, service.Prefixed(attempt, err)
	}
	s.Journal.Record(events.Info, "dr-site-changed", "", fmt.Sprintf("site %s may replicate to pool %s of node %s", name, next.Pool, next.Node))
	_ = s.sidecars.saveSource(name, next) // keepSidecars tries again
	view := s.viewSource(ctx, name, next)
	view.Token = token
	view.Warnings = append(view.Warnings, s.warnOfMissingNetworks(next.Networks)...)
	return view, nil
}

// Seed implements api.DisasterRecovery.
func (s *Service) Seed(ctx context.Context, name string, o api.DRSeedOptions, onProgress func(api.DRProgress)) (work api.DRProgress, _ error) {
	st, err := s.claims.withSite(standing{}, name)
	if err != nil || st.source == nil {
		return work, cmp.Or(err, errNoSite(name))
	}
	backups, err := s.ForeignBackups(ctx, o.Target)
	if err != nil {
		return work, err
	}
	for _, backup := range backups {
		if o.VM != "" && backup.Spec.Name != o.VM && backup.VM != o.VM {
			continue
		}
		st.id, work.VM, work.Phase = backup.VM, backup.Spec.Name, api.DRSeeding
		inbox, err := s.inboxes.of(ctx, st)
		if err == nil {
			intake := s.inboxes.intakeOf(st.id)
			intake.lock()
			err = inbox.Import(ctx, backup.Store, backup.Snapshot, func(read int64) { update := work; update.SentBytes = read; onProgress(update) })
			intake.unlock()
		}
		if err != nil {
			return work, service.Prefixed("seed "+backup.Spec.Name, err)
		}
		work.Seeded = append(work.Seeded, backup.Spec.Name)
	}
	if work.Phase = api.DRDone; len(work.Seeded) == 0 {
		return work, api.Errorf(api.NotFound, "target %s has no such backup from another site", o.Target).WithHint("`vmctl backup ls` lists them.")
	}
	return work, nil
}

// AddSite implements api.DisasterRecovery.
func (s *Service) AddSite(ctx context.Context, name string, o api.DRSiteOptions) (_ api.DRSite, err error) {
	attempt := "add site " + name
	st, err := s.lookUpName(attempt, name, false)
	if err != nil {
		return api.DRSite{}, err
	}
	before, next := records.DRSite{}, records.DRSite{ID: rand.Text()}
	if st.site != nil {
		if before, next.ID = *st.site, st.site.ID; !o.Replace {
			return api.DRSite{}, api.Errorf(api.Conflict, "%s: it exists", attempt).WithHint("Use --replace to update it.")
		}
	}
	if next.Token = cmp.Or(strings.TrimSpace(o.Token), before.Token); !strings.HasPrefix(next.Token, tokenPrefix) || strings.ContainsAny(next.Token, " \r\n") {
		return api.DRSite{}, api.Errorf(api.Usage, "%s: the token is not one that `vmctl dr accept` has printed", attempt)
	}
	if len(o.URLs) < 1 || len(o.URLs) > 16 || len(o.Fingerprints) > len(o.URLs) {
		return api.DRSite{}, api.Errorf(api.Usage, "%s: give 1 to 16 URLs, and one fingerprint for each", attempt)
	}
	for i, url := range o.URLs {
		trust := remote.Trust{SystemCA: o.SystemCA}
		if i < len(o.Fingerprints) {
			trust.Fingerprint = o.Fingerprints[i]
		}
		for _, known := range before.Hosts {
			trust.KnownPins = append(trust.KnownPins, known.Pin)
		}
		if len(o.Pins) > 0 {
			trust.KnownPins = o.Pins
		}

		host, err := remote.Site{Dial: s.Dial}.TrustHost(ctx, url, trust)
		if err != nil {
			return api.DRSite{}, service.Prefixed(attempt, err)
		}
		next.Hosts = append(next.Hosts, records.DRHost{URL: host.URL, Pin: host.Pin})
	}
	st.site = &next
	listing, err := s.listWherever(ctx, st)
	if err == nil {
		err = s.doubts.markListed(name, listing)
	}
	if err == nil {
		err = s.sites.Replace(name, before, &next)
	}
	if err != nil {
		return api.DRSite{}, service.Prefixed(attempt, err)
	}
	s.Journal.Record(events.Info, "dr-site-changed", "", fmt.Sprintf("guests can be replicated to site %s at %s", name, next.Hosts[0].URL))
	return viewSite(name, next), nil
}

// RemoveSite implements api.DisasterRecovery.
func (s *Service) RemoveSite(_ context.Context, name string) error {
	st, err := s.claims.withSite(standing{}, name)
	all, failure := s.claims.standings()
	all = slices.DeleteFunc(all, func(other standing) bool { return other.claim.Site != name })
	if slices.ContainsFunc(all, standing.hasLostSource) { // a site of that name which this one dials is another one, and stays
		return s.forgetSource(all, "the guests of site "+name+" no longer ask it before they start")
	}
	if err = cmp.Or(err, failure); err != nil || st.site == nil && st.source == nil {
		return cmp.Or(err, errNoSite(name))
	}
	for _, other := range all {
		if other.enabled != nil || other.claim.IsOwn && other.claim.Stage < offsite.Held {
			return api.Errorf(api.Conflict, "remove site %s: %s is replicated with it", name, other.name()).WithHint("First run `vmctl dr disable %s`.", other.name())
		}
	}
	for _, g := range s.Guests.List() {
		if from := g.State().Record().InstantRestore; from != nil && from.Target == storeName(name) {
			return api.Errorf(api.Conflict, "remove site %s: %s is still streaming its disks from a recovery point", name, g.Name())
		}
	}
	if err := s.doubts.forgetSite(name); err != nil {
		return err
	}
	text := "site " + name + " was removed"
	if st.site != nil {
		err = s.sites.Set(name, nil)
	} else {
		err, text = s.sources.Set(name, nil), text+"; its recovery points stay in dr/"+name+" of pool "+st.source.Pool+" on node "+st.source.Node
	}
	if err != nil {
		return err
	}
	return s.forgetSource(all, text)
}

// forgetSource ends the removal of a site, whose guests may then start here without its answer.
func (s *Service) forgetSource(guests []standing, event string) error {
	for _, st := range guests {
		if err := s.claims.changeProgress(st.id, false, func(p *progress) { p.ExpectsSource = false }); err != nil {
			return err
		}
	}
	s.Journal.Record(events.Info, "dr-site-changed", "", event)
	return nil
}
