"""The seven rules. Each check compares the site with the model, and yields a sentence for each difference."""

RULES = {
    1: "Every recording within its retention can be exported, or its loss has been reported.",
    2: "Each identity can do exactly what the model allows, at every port, from inside and outside the subnet.",
    3: "Every acknowledged change is in effect on every machine. A refused one is nowhere.",
    4: "`status --check` fails when something is wrong, and passes when nothing is.",
    5: "Following the advice of `status` clears the problem, and breaks no other rule.",
    6: "A planned action loses no frame. A failed command leaves the machine serving.",
    7: "Exactly one machine has the floating address, and other machines cannot disconnect its clients.",
}
