package site

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/url"
	"reflect"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/metrics"
	"vmctl/vm/parse"
)

// What `vmctl apply` sets is stored as the record of a host that is gone, so every present host's file overrides it.

const appliedID = "applied"

func (r hostRecord) isApplied() bool { return r.ID == appliedID }

// sections are the shared parts of a config file.
type sections struct {
	Notify     events.NotifyConfig `yaml:"notify"`
	Thresholds metrics.Thresholds  `yaml:"thresholds"`
}

// Monitoring implements api.MonitoringManager.
func (s *Service) Monitoring() (api.Monitoring, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	hosts, applied, err := s.readSources()
	if err != nil {
		return api.Monitoring{}, err
	}
	return s.ofSite(append(hosts, applied)).view()
}

// SetMonitoring implements api.MonitoringManager.
func (s *Service) SetMonitoring(ctx context.Context, change api.MonitoringChange) (api.MonitoringResult, error) {
	result, err := s.setMonitoring(change)
	if err != nil {
		return result, api.Errorf(api.AsError(err).Code, "set the notifications and thresholds: %s", api.AsError(err).Message)
	}
	if result.Changed && !change.DryRun {
		s.Journal.Record(events.Info, "cluster-changed", "", "the site's notification targets or thresholds were changed")
		s.Refresh(ctx)
	}
	return result, nil
}

func (s *Service) setMonitoring(change api.MonitoringChange) (result api.MonitoringResult, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	hosts, applied, err := s.readSources()
	if err != nil {
		return result, err
	}
	before := s.ofSite(append(hosts, applied))
	wanted, err := parseSections(change.Monitoring, before.Notify)
	if err != nil {
		return result, api.Errorf(api.Usage, "%v", err)
	}

	ofFiles := s.ofSite(hosts).Notify
	own := slices.DeleteFunc(slices.Clone(wanted.Notify), func(t events.NotifyTarget) bool { return slices.ContainsFunc(ofFiles, t.HasSameDestination) })
	next := hostRecord{ID: appliedID, Since: time.Now(), ReplacedAt: time.Now(), Notify: own.WithFileContents(applied.Notify), Thresholds: wanted.Thresholds}
	for _, target := range next.Notify {
		err := target.CheckFiles()
		if err != nil && !slices.Contains(applied.Notify, target) {
			return result, api.Errorf(api.Usage, "%s on node %s: %v", target.Name(), s.Node, err)
		}
	}

	after := s.ofSite(append(hosts, next))
	result.Changed = !reflect.DeepEqual(before, after)
	result.Warnings = wanted.overriddenIn(after)
	result.Before, err = before.view()
	if err != nil {
		return result, err
	}
	result.After, err = after.view()
	if err != nil || change.DryRun || !result.Changed {
		return result, err
	}
	return result, s.store(&applied, next)
}

// readSources returns the records of all hosts, this one too, and separately the applied one.
func (s *Service) readSources() (hosts []hostRecord, applied hostRecord, _ error) {
	_, others, err := s.settings.readHosts()
	applied = hostRecord{ID: appliedID, ReplacedAt: time.Now()}
	file := s.settings.file
	hosts = []hostRecord{{Node: s.Node, ID: s.settings.identity.ID, Notify: file.Notify, Thresholds: file.Thresholds}}
	for _, host := range others {
		if host.isApplied() {
			applied = host
		} else {
			hosts = append(hosts, host)
		}
	}
	return slices.Clip(hosts), applied, err
}

// ofSite returns what a host without settings of its own would use.
func (s *Service) ofSite(hosts []hostRecord) sections {
	hosts = slices.Clone(hosts)
	sortByPrecedence(hosts, func(host hostRecord) bool { return host.ID != s.settings.identity.ID && s.isGone(host) })
	thresholds := effectiveThresholds(metrics.Thresholds{}, hosts).WithRenamed(s.renamed)
	slices.SortFunc(thresholds.Guests, func(a, b metrics.GuestThresholds) int { return strings.Compare(a.VM, b.VM) })
	return sections{Notify: effectiveNotify(nil, hosts), Thresholds: thresholds}
}

// overriddenIn describes the wanted settings that are not in force.
func (wanted sections) overriddenIn(inForce sections) (warnings []string) {
	const advice = "; change them in /etc/vmctl/vmctl.yaml"
	for i, target := range wanted.Notify {
		isInForce := func(t events.NotifyTarget) bool { return wanted.Notify[i : i+1].HasSameTargets(events.NotifyConfig{t}) }
		if !slices.ContainsFunc(inForce.Notify, isInForce) {
			warnings = append(warnings, "a host's config file has other settings for "+target.Name()+advice)
		}
	}

	merged := wanted.Thresholds.Or(inForce.Thresholds)
	slices.SortFunc(merged.Guests, func(a, b metrics.GuestThresholds) int { return strings.Compare(a.VM, b.VM) })
	if !reflect.DeepEqual(merged, inForce.Thresholds) {
		warnings = append(warnings, "a host's config file overrides some of the thresholds"+advice)
	}
	return warnings
}

// parseSections reads a request as strictly as a config file. It takes the withheld webhooks from inForce.
func parseSections(in api.Monitoring, inForce events.NotifyConfig) (parsed sections, _ error) {
	text, err := json.Marshal(in)
	if err != nil {
		return parsed, err
	}
	document, err := parse.OnlyDocument(text)
	if err != nil {
		return parsed, err
	}
	err = document.Decode(&parsed, parse.ErrorHints{
		Forms:       map[string]parse.Form{"mail": parse.CommaTextForm},
		StructNames: map[string]string{"NotifyTarget": "a target of notify", "Thresholds": "thresholds", "GuestThresholds": "a guest of thresholds"},
	})
	if err != nil {
		return parsed, err
	}

	unused := slices.Clone(inForce)
	for i, target := range parsed.Notify {
		if !strings.HasSuffix(target.Webhook, api.WithheldPath) {
			continue
		}

		at := slices.IndexFunc(unused, func(t events.NotifyTarget) bool { return withheldURL(t.Webhook) == target.Webhook })
		if at < 0 {
			return parsed, fmt.Errorf("%s is new here, and needs its secrets: give its whole URL", target.Name())
		}
		parsed.Notify[i].Webhook = unused[at].Webhook
		unused = slices.Delete(unused, at, at+1)
	}

	err = parsed.Notify.Check()
	if err != nil {
		return parsed, err
	}
	return parsed, parsed.Thresholds.Check()
}

func withheldURL(webhook string) string {
	address, err := url.Parse(webhook)
	if webhook == "" || err != nil {
		return ""
	}
	return address.Scheme + "://" + address.Host + api.WithheldPath
}

// view returns the keys that are set, without secrets.
func (c sections) view() (view api.Monitoring, _ error) {
	c.Notify = slices.Clone(c.Notify)
	for i, target := range c.Notify {
		c.Notify[i].Webhook = withheldURL(target.Webhook)
	}
	text, err := yaml.Marshal(c)
	if err != nil {
		return view, err
	}
	err = yaml.Unmarshal(text, &view)

	for _, target := range view.Notify {
		maps.DeleteFunc(target, func(_ string, value any) bool { return value == "" || value == false || value == "0s" })
	}
	isUnset := func(_ string, value any) bool { return value == nil }
	maps.DeleteFunc(view.Thresholds, isUnset)
	guests, _ := view.Thresholds["guests"].([]any)
	for _, guest := range guests {
		keys, _ := guest.(map[string]any)
		maps.DeleteFunc(keys, isUnset)
	}
	if len(guests) == 0 {
		delete(view.Thresholds, "guests")
	}
	return view, err
}
