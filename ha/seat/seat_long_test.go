//go:build long

package seat

import "testing"

func TestManySchedules(t *testing.T) { checkSchedules(t, newWorld, 0, 5000) }

func TestManySchedulesWithSuccession(t *testing.T) { checkSchedules(t, newCedingWorld, 0, 5000) }

func TestEveryTwoFaultsDuringASuccession(t *testing.T) {
	t.Log(explore(t, newCedingWorld, nil, faultsDuringChange(), 2), "runs")
}

func TestManyFastFailoverSchedules(t *testing.T) { checkSchedules(t, newFastWorld, 0, 2000) }

func TestEveryTwoFaultsDuringAChange(t *testing.T) {
	t.Log(explore(t, newWorld, nil, faultsDuringChange(), 2), "runs")
}
