package crashes

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
)

// advice is a command that a host has printed.
type advice struct{ host, command string }

var (
	onlyLooks = regexp.MustCompile(`^vmctl (status|ha why|ha what-if|\w+ (status|ls|show|logs))\b|--help$`)
	// pastEvent matches the history of `ha why`, whose advice was for earlier states.
	pastEvent = regexp.MustCompile(`(?m)^\d{4}-\d\d-\d\d .*$`)
)

// readAdvice returns the commands that `status`, the alarms and `ha why` print on the hosts that have not failed.
func (s *site) readAdvice() (all []advice, _ error) {
	for _, n := range s.Agents {
		isOff := s.isHomeLost && slices.Contains(s.homeHosts(), n.Node)
		if isOff || slices.Contains(s.failedHosts, n.Node) {
			continue
		}

		questions := []string{"vmctl status --all", "vmctl alarm ls"}
		for _, g := range n.Guests.List() {
			questions = append(questions, "vmctl ha why "+g.Name())
		}
		var text string
		for _, question := range questions {
			answer := clitest.Run(n, question)
			if answer.Err() != nil {
				return nil, answer.Err()
			}
			text += pastEvent.ReplaceAllString(answer.Output(), "")
		}

		for _, command := range slices.DeleteFunc(clitest.Commands(text), clitest.HasPlaceholder) {
			all = append(all, advice{n.Node, command})
		}
	}
	return all, nil
}

func (s *site) follow(a advice) error {
	err := clitest.Run(s.Agent(a.host), a.command).Err()
	if err != nil {
		return fmt.Errorf("the printed advice fails: %w", err)
	}
	return nil
}

// followAdviceToLook runs the printed commands that change nothing, and returns the others.
func (s *site) followAdviceToLook() (changes []advice, _ error) {
	all, err := s.readAdvice()
	for _, a := range all {
		if onlyLooks.MatchString(a.command) {
			err = errors.Join(err, s.follow(a))
		} else {
			changes = append(changes, a)
		}
	}
	return changes, err
}

// followAllAdvice plays an operator who knows that the failed hosts are off. After each change, the operator reads the advice anew.
func (s *site) followAllAdvice(isFromTheEnd bool) (followed []advice, _ error) {
	for {
		changes, err := s.followAdviceToLook()
		changes = slices.DeleteFunc(changes, func(a advice) bool { return slices.Contains(followed, a) })
		if err != nil || len(changes) == 0 {
			return followed, err
		}

		if isFromTheEnd {
			slices.Reverse(changes)
		}
		followed = append(followed, changes[0])
		err = s.follow(changes[0])
		if err != nil {
			return followed, err
		}
		time.Sleep(outage)
	}
}

// alarmDelay outlasts the delays of the alarms about a lost host.
const alarmDelay = 25 * time.Second

// runWithOperator ends a case in which hosts stay off. The operator may give up what the operation has done, so its facts are not checked.
func (s *site) runWithOperator(r *recorder) error {
	s.failedHosts = r.victims()
	time.Sleep(alarmDelay)
	followed, err := s.followAllAdvice(r.crash.point.n%2 == 0)
	if err != nil {
		return err
	}

	for _, a := range followed {
		_, arguments, isPromotion := strings.Cut(a.command, "ha promote ")
		if !isPromotion {
			continue
		}
		name := strings.Fields(arguments)[0]
		guest, err := s.Agent(a.host).Client.VM(s.T.Context(), name)
		fact, isChanged := r.crash.operation.changes[name]
		if err != nil && isChanged && fact == "" && api.AsError(err).Code == api.NotFound { // the new owner has completed the removal
			continue
		}
		if err == nil {
			err = s.checkDesiredState(guest)
		}
		if err != nil {
			return fmt.Errorf("after `%s`: %w", a.command, err)
		}
	}
	return nil
}

// secondVictim returns the host whose loss leaves a survivor of the guest's pair without a third vote.
func secondVictim(hosts []string, first string) string {
	third := "c"
	if slices.Contains(hosts, agenttest.WitnessHost) {
		third = agenttest.WitnessHost
	}
	if first == third {
		return "a"
	}
	return third
}
